"""Adds the metrics of a mount's workers to its own, so that Prometheus needs only one address.

Each worker serves its metrics at a free port of the loopback address, which its journal names.
"""

from __future__ import annotations

import http.client
import logging
import re
from contextlib import closing

import trio

from sheepfs.monitoring.exposition import family, labels
from sheepfs.mount.workers import Worker, Workers
from sheepfs.runtime.tasks import gather

log = logging.getLogger(__name__)

HOST = "127.0.0.1"
PORT = "metrics_port"
"""The key in a worker's journal."""
ANSWER_S = 2.0
_FAMILY = re.compile(r"^(# HELP (\S+) .*\n# TYPE .*\n)((?:[^#\n].*\n)*)", re.MULTILINE)
_SAMPLE = re.compile(r"^(\w+)(?:\{(.*)\})? (\S+)$", re.MULTILINE)


async def add_workers(workers: Workers, own: str) -> str:
    """Return the front's metrics together with those of all its workers."""
    found = await trio.to_thread.run_sync(workers.survey)
    fetched = await gather(lambda worker: trio.to_thread.run_sync(_fetch, worker), found)
    texts = dict.fromkeys(range(1, workers.count + 1), "")
    texts |= {worker.number: text for worker, text in fetched}
    return await trio.to_thread.run_sync(merge, own, texts)


def _fetch(worker: Worker) -> str:
    """Return a worker's metrics; empty if it does not answer."""
    if not (worker.process and (port := worker.document.get(PORT))):
        return ""
    try:
        with closing(http.client.HTTPConnection(HOST, port, timeout=ANSWER_S)) as connection:
            connection.request("GET", "/metrics")
            return connection.getresponse().read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        log.debug("worker %d gives no metrics: %s", worker.number, error)
        return ""


def merge(own: str, workers: dict[int, str]) -> str:
    """Label each worker's samples with its number. The samples of a metric must stay together."""
    families: dict[str, list[str]] = {}
    for number, text in {0: own, **workers}.items():
        for head, name, samples in _FAMILY.findall(text):
            families.setdefault(name, [head]).append(_labelled(samples, number))
    up = family(
        "sheepfs_mount_worker_up", "gauge", "1 if a worker's metrics are included.",
        [(labels(worker=number), int(bool(text))) for number, text in workers.items()],
    )  # fmt: skip
    return "".join([*(part for parts in families.values() for part in parts), *up])


def _labelled(samples: str, number: int) -> str:
    def label(sample: re.Match[str]) -> str:
        all_labels = ",".join(filter(None, (sample[2], labels(worker=number))))
        return f"{sample[1]}{{{all_labels}}} {sample[3]}"

    return _SAMPLE.sub(label, samples) if number else samples
