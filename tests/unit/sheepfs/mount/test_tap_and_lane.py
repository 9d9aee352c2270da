"""The tap and the lane read the kernel's requests into one buffer."""

from __future__ import annotations

import select

import trio

from sheepfs.mount import protocol
from sheepfs.mount import tap as tap_module
from sheepfs.mount.protocol import Op
from sheepfs.runtime import poller
from unit.sheepfs.mount.tapped import burst, request, writing

SIZE = 64 << 10


def read_of(unique, fh, size):
    return request(Op.READ, unique, fh, 0, bytes(size))[: protocol.WRITE_DATA]


def tell(story, monkeypatch):
    async def main():
        async with trio.open_nursery() as nursery:
            async with writing(nursery, monkeypatch) as (tap, handle, _):
                story(tap, handle)
            nursery.cancel_scope.cancel()

    poller.run(main)


def test_a_large_write_keeps_the_buffer_that_the_lane_has_read_it_into(monkeypatch):
    def story(tap, handle):
        written = []
        monkeypatch.setattr(handle.node.volume, "write", lambda _, data, __: written.append(data))
        poller.current().epoll.register(tap._device, select.EPOLLIN)
        for unique, fill in ((2, b"a"), (4, b"b")):
            tap._socket.send(request(Op.WRITE, unique, handle.fh, 1, fill * SIZE))
            tap._lane._run(0, 1)
            assert tap._left_bytes
            burst(tap)
        assert [type(data) for data in written] == [memoryview] * 2
        assert written == [b"a" * SIZE, b"b" * SIZE]
        poller.current().epoll.unregister(tap._device)
        handle.node.holder.in_flight = 0

    monkeypatch.setattr(tap_module, "_TAKES_BUFFER_BYTES", SIZE)
    tell(story, monkeypatch)


def test_only_a_read_that_the_lane_could_take_turns_it_on(monkeypatch):
    def story(tap, handle):
        tap._lane.switch.turn_off(rest_s=0)
        burst(tap, read_of(2, handle.fh, 1 << 20))
        assert not tap._lane.switch.is_on
        burst(tap, read_of(4, handle.fh, 256 << 10))
        assert tap._lane.switch.is_on

    tell(story, monkeypatch)
