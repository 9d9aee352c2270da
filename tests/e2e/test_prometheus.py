"""A real Prometheus with the alerts and the dashboard of docs/."""

from __future__ import annotations

import json
import os
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from http import HTTPStatus
from pathlib import Path
from typing import Any

import pytest

from e2e.mounted_cluster import Mounted
from e2e.soak import in_soak
from fakes.etcd_process import free_ports
from fakes.waiting import DEADLINE_S
from sheepctl.quickstart.processes import wait_for

pytestmark = in_soak

REPOSITORY = Path(__file__).parents[2]
DOCS = REPOSITORY / "docs"
PROGRAM = REPOSITORY / ".cache/prometheus/usr/bin/prometheus"
CONFIG = """
global: {scrape_interval: 1s, evaluation_interval: 1s}
rule_files: [%s]
scrape_configs:
  - job_name: sheepfs
    static_configs:
      - {targets: [%s], labels: {role: daemon}}
      - {targets: [%s], labels: {role: mount}}
  - job_name: etcd
    static_configs:
      - targets: [%s]
"""


class Prometheus:
    """A Prometheus that looks at a cluster each second."""

    def __init__(self, directory: Path, mounted: Mounted) -> None:
        ports = mounted.cluster.ports
        daemons = ", ".join(f"'127.0.0.1:{ports[f'node{n}-metrics']}'" for n in (1, 2, 3))
        mount = f"'127.0.0.1:{ports['mount-metrics']}'"
        config = directory / "prometheus.yml"
        rules = DOCS / "prometheus-rules.yml"
        config.write_text(CONFIG % (rules, daemons, mount, f"'{mounted.cluster.etcd_address}'"))
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self._url = f"http://{address}/api/v1/"
        with (directory / "log").open("wb") as log:
            self.process = subprocess.Popen(
                [
                    *(PROGRAM, f"--config.file={config}"),
                    *(f"--storage.tsdb.path={directory}/data", f"--web.listen-address={address}"),
                ],
                stdout=log,
                stderr=log,
            )

    def ask(self, what: str, **arguments: str) -> Any:
        """Return what the API gives as data; None while it does not answer yet."""
        try:
            url = f"{self._url}{what}?{urllib.parse.urlencode(arguments)}"
            with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
                return json.load(answer)["data"]
        except urllib.error.HTTPError as error:
            if error.code == HTTPStatus.SERVICE_UNAVAILABLE:  # It listens before it is ready.
                error.close()
                return None
            raise AssertionError(f"{arguments}: {error.read().decode()}") from error
        except OSError:
            return None


@pytest.fixture
def prometheus(tmp_path: Path, mounted: Mounted) -> Iterator[Prometheus]:
    if not PROGRAM.exists():
        pytest.skip("no Prometheus: tools/test fetches it")
    started = Prometheus(tmp_path, mounted)
    yield started
    started.process.terminate()
    started.process.wait(timeout=30)


def test_alerts_are_quiet_and_the_dashboard_shows_a_working_cluster(
    mounted: Mounted, prometheus: Prometheus
) -> None:
    board = json.loads((DOCS / "grafana-dashboard.json").read_text())
    empty = {
        target["expr"].replace("$__rate_interval", "10s")
        for panel in board["panels"]
        for target in panel["targets"]
    }
    fd = os.open(mounted.create("watched", "64M"), os.O_RDWR)

    def shown() -> bool:
        os.pwrite(fd, b"x" * 4096, 0)
        os.fsync(fd)
        os.pread(fd, 4096, 0)
        for question in list(empty):
            found = prometheus.ask("query", query=question)
            if found and found["result"]:
                empty.remove(question)
        return not empty

    try:
        wait_for(shown, 60, "all panels to show something")
    except Exception as error:
        raise AssertionError(f"nothing to be seen of {empty}") from error
    finally:
        os.close(fd)
    rules = [rule for group in prometheus.ask("rules")["groups"] for rule in group["rules"]]
    assert {rule["health"] for rule in rules} == {"ok"}, rules
    assert {rule["name"] for rule in rules if rule["state"] == "firing"} <= {"SheepfsNearlyFull"}
