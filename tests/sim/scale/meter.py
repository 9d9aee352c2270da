"""Messages, bytes and processor time of each simulated host."""

from __future__ import annotations

from collections import Counter, defaultdict
from contextlib import contextmanager
from time import thread_time
from unittest.mock import patch

from sheepfs.core.wire import REPLY, Op
from sheepfs.net.connection import Connection
from sim.machine import HOST
from sim.network import SimHost

_OPS = {op | reply: op.name for op in Op for reply in (0, REPLY)}


class Meter(set):
    """A message counts for its sender and for its receiver, even if it is lost.

    It stands in for trio's table of instruments, which would take a tenth of the run.
    """

    def __init__(self):
        super().__init__(("before_task_step", "before_io_wait"))
        self._payer, self._since = "", 0.0
        self.reset()

    def reset(self):
        self.messages = defaultdict(Counter)
        """Host -> kind -> count."""
        self.bytes = Counter()
        self.cpu_s = Counter()

    def count(self, one, other, kind, size, messages=1):
        for host in (one, other):
            self.messages[host][kind] += messages
            self.bytes[host] += size

    def charge(self, payer):
        """Have a host pay for the processor from now on."""
        now = thread_time()
        self.cpu_s[self._payer] += now - self._since
        self._payer, self._since = payer, now

    def call(self, hook, subject):
        host = subject.context.get(HOST) if hook == "before_task_step" else None
        self.charge(host.name if host else "")

    def mean(self, hosts, timed):
        """Return the means of some hosts; the processor time is that of the `timed` ones."""
        kinds = sum((self.messages[host] for host in hosts), Counter())
        return {
            "messages": kinds.total() / len(hosts),
            "bytes": sum(self.bytes[host] for host in hosts) / len(hosts),
            "cpu_s": sum(self.cpu_s[host] for host in timed) / len(timed) if timed else None,
            "kinds": {kind: count / len(hosts) for kind, count in kinds.most_common()},
        }

    @contextmanager
    def on_network(self):
        """Count frames, and attempts to connect."""
        send, connect = Connection.send_frame, SimHost.connect

        def counted_send(connection, header, payload=b""):
            way, size = connection.transport, len(header) + len(payload)
            self.count(way.host.name, way.peer.partition(":")[0], _OPS[header[4]], size)
            send(connection, header, payload)

        def counted_connect(host, address):
            self.count(host.name, address.partition(":")[0], "connect", 0)
            return connect(host, address)

        with (
            patch.object(Connection, "send_frame", counted_send),
            patch.object(SimHost, "connect", counted_connect),
        ):
            yield
