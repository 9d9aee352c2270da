"""Name a failure at once, and show each file's processor time with that of its programs."""

import os
from collections import Counter

import pytest

from harness.process_tree import descendants

SHOWN = 15


def pytest_configure(config):
    config.pluginmanager.register(Reporter(config))


def used_s():
    return sum(os.times()[:4]) + sum(process.cpu_s for process in descendants())


class Reporter:
    """Workers measure; their reports bring the figures to the process that prints them."""

    def __init__(self, config):
        self._config = config
        self._counted_s = 0.0
        self._files = Counter()

    def pytest_collection_finish(self):
        self._counted_s = used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item, nextitem):
        try:
            return (yield)
        finally:
            if nextitem is None or nextitem.path != item.path:
                before_s, self._counted_s = self._counted_s, used_s()
                item.user_properties.append(("file_cpu_s", round(self._counted_s - before_s, 2)))

    def pytest_runtest_logreport(self, report):
        file = report.nodeid.partition("::")[0]
        self._files[file] += dict(report.user_properties).get("file_cpu_s", 0)
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal and self._config.get_verbosity() <= 0:
            crash = str(getattr(report.longrepr, "reprcrash", report.longrepr))
            terminal.write(f"\n{report.nodeid} failed: {crash[:500]}\n", red=True, flush=True)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.section(f"processor time: {self._files.total():.0f} s in tests")
        for file, cpu_s in self._files.most_common(SHOWN):
            terminalreporter.write_line(f"{cpu_s:6.1f} s  {file}")
