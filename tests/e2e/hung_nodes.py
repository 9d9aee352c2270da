"""Storage daemons that hang, and how long QEMU's monitor takes meanwhile."""

import signal
import time
from contextlib import contextmanager


@contextmanager
def hung(cluster):
    """Stop all nodes during the block, as if the host had lost its storage network."""
    nodes = list(cluster.nodes.values())
    for node in nodes:
        node.signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            node.signal(signal.SIGCONT)


class Stopwatch:
    """Times calls, and keeps the longest."""

    def __init__(self):
        self.longest_s = 0.0

    def __call__(self, function, *arguments, **more):
        began = time.monotonic()
        result = function(*arguments, **more)
        self.longest_s = max(self.longest_s, time.monotonic() - began)
        return result
