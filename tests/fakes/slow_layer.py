"""A layer whose writes do not become durable for a while."""

from contextlib import contextmanager
from threading import Event
from unittest.mock import patch

from fakes.waiting import BLOCKED_S
from sheepfs.core.geometry import data_object


@contextmanager
def slow_layer(node, layer):
    """Write much to a layer; yield an event that is set once the node waits for the drive."""
    store, begun, may_end = node.store, Event(), Event()
    slow = store._segments._journal, "_write_durably"
    real = getattr(*slow)

    def slowly(*arguments):
        begun.set()
        may_end.wait(BLOCKED_S)
        real(*arguments)

    with patch.object(*slow, slowly):
        try:
            for index in range(30):
                data = b"c" * (4096 if index else 1 << 20)
                node.probe.write(data_object(layer, index), 0, data, 1, create=True)
            yield begun
        finally:
            may_end.set()
