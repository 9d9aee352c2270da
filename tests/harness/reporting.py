"""Name a failure at once, and measure the processor time of tests and of their programs.

A run that writes a JUnit report also writes `costs.json` beside it, for `harness.costs`.
"""

import json
import os
import time
from collections import Counter, defaultdict
from pathlib import Path
from statistics import mean

import pytest

from harness.costs import RESULTS, slowness
from harness.process_tree import descendants

SHOWN = 15
MEASURE_EVERY_S = 0.2
"""Reading /proc costs more than most tests, so shorter tests are measured together."""
CALIBRATE_EVERY_S = 2
"""Of processor time. A machine's speed changes with its load, so it is sampled all along."""
_OUTPUT = pytest.StashKey()


def pytest_configure(config):
    config.pluginmanager.register(Meter())
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(Reporter(config))


def used_s():
    return sum(os.times()[:4]) + sum(process.cpu_s for process in descendants())


def file_of(test):
    return test.nodeid.partition("::")[0]


def tier_of(item):
    marks = {mark.name for mark in item.iter_markers()}
    if marks & {"soak", "full_length"}:
        return "soak"
    return "slow" if "slow" in marks else "quick"


def _shared_output(config):
    """Return the dictionary that xdist sends from a worker, or a local one without xdist."""
    return getattr(config, "workeroutput", config.stash.setdefault(_OUTPUT, {}))


class Meter:
    """Measures in the process that runs the tests, and adds the figures to their reports."""

    def __init__(self):
        self._counted_s = self._calibrated_s = self._measured_at = 0.0
        self._collected = defaultdict(Counter)
        self._slowness = []

    def pytest_itemcollected(self, item):
        self._collected[file_of(item)][tier_of(item)] += 1

    def pytest_collection_finish(self, session):
        config = session.config
        # With these, pytest does not even collect the other tests of a file.
        is_partial = config.getoption("lf", False) or any("::" in path for path in config.args)
        files = {} if is_partial else {file: dict(n) for file, n in self._collected.items()}
        self._slowness += [slowness() for _ in range(5)]
        _shared_output(config).update(collected=files, slowness=self._slowness)
        self._counted_s = self._calibrated_s = used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        try:
            return (yield)
        finally:
            tier = tier_of(item)
            item.user_properties.append(("tier", tier))
            is_last = nextitem is None or (nextitem.path, tier_of(nextitem)) != (item.path, tier)
            if is_last or time.monotonic() - self._measured_at > MEASURE_EVERY_S:
                item.user_properties.append(("cpu_s", self._measure()))

    def _measure(self):
        before_s, self._counted_s = self._counted_s, used_s()
        if self._counted_s - self._calibrated_s > CALIBRATE_EVERY_S:
            self._calibrated_s = self._counted_s
            self._slowness.append(slowness())
        self._measured_at = time.monotonic()
        # The sum falls when a program becomes an orphan, which takes its time with it.
        return round(max(0, self._counted_s - before_s), 2)


class Reporter:
    """Sums up the reports of all workers."""

    def __init__(self, config):
        self._config = config
        self._outputs = [_shared_output(config)]
        self._cpu_s = defaultdict(Counter)
        self._finished = defaultdict(Counter)
        self._cut_short = set()

    def pytest_runtest_logreport(self, report):
        is_expected = hasattr(report, "wasxfail") or "not applicable: " in str(report.longrepr)
        if report.failed or (report.skipped and not is_expected):
            self._cut_short.add(report.nodeid)
        properties = dict(report.user_properties)
        if tier := properties.get("tier"):
            self._cpu_s[file_of(report)][tier] += properties.get("cpu_s", 0)
            self._finished[file_of(report)][tier] += report.nodeid not in self._cut_short
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal:
            crash = str(getattr(report.longrepr, "reprcrash", report.longrepr))
            terminal.write(f"\n{report.nodeid} failed: {crash[:500]}\n", red=True, flush=True)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._outputs.append(getattr(node, "workeroutput", {}))

    def pytest_terminal_summary(self, terminalreporter):
        files = Counter({file: tiers.total() for file, tiers in self._cpu_s.items()})
        terminalreporter.section(f"processor time: {files.total():.0f} s in tests")
        for file, cpu_s in files.most_common(SHOWN):
            terminalreporter.write_line(f"{cpu_s:6.1f} s  {file}")
        outputs = [output for output in self._outputs if "slowness" in output]
        if outputs and (junit := self._config.getoption("xmlpath")):
            results = {
                "slowness": mean(sample for output in outputs for sample in output["slowness"]),
                "collected": outputs[0]["collected"],
                "finished": self._finished,
                "cpu_s": self._cpu_s,
            }
            Path(junit).with_name(RESULTS.name).write_text(json.dumps(results))
