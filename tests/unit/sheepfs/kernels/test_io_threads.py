"""Both forms of the I/O threads answer a request rightly or give it back, and do that once."""

import os
import random
import select
import socket
from contextlib import ExitStack, suppress
from itertools import count
from threading import Thread
from time import monotonic_ns

import pytest

from fakes.drive import Drive
from fakes.waiting import DEADLINE_S
from sheepfs import kernels
from sheepfs.core.geometry import BLOCK_SIZE as BLOCK
from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.kernels import io_threads, local_blocks
from sheepfs.kernels.io_threads import READ, REQUEST_COST, SAMPLE_AT_NS
from sheepfs.mount import protocol
from unit.sheepfs.kernels.lane_rigs import drain
from unit.sheepfs.kernels.test_local_blocks import EPOCH, OID, OTHER, Rig
from unit.sheepfs.replication.page_cache import evict

DATA = random.Random(0).randbytes(64 * BLOCK)
NEVER_NS = 2**62


class Loop(ExitStack):
    """Plays the mount's loop and the kernel, beside a store with one object."""

    def __init__(self, path, module, most_running=0):
        super().__init__()
        self.rig = Rig(path, local_blocks)
        self.callback(self.rig.store.close)
        self.callback(self.rig.node.close)
        self.rig.show(data=DATA)
        assert self.rig.read(length=len(DATA)) == DATA
        self.files, self.bell = self.rig.node.files_for_threads(), self.rig.node.bell
        self.files.load[SAMPLE_AT_NS] = NEVER_NS
        device, self.kernel = map(self.enter_context, socket.socketpair(type=socket.SOCK_SEQPACKET))
        self.kernel.setblocking(False)
        self.forgotten, self.given_back, self.replies = [], [], {}
        self.threads = module.Threads(
            device.fileno(), self.bell, self.forgotten.append, most_running
        )

    def start(self, count):
        for _ in range(count):
            (worker := Thread(target=self.threads.work, daemon=True)).start()
            self.callback(worker.join, DEADLINE_S)
        self.callback(self.threads.close)

    def read(self, unique, offset=0, size=BLOCK, fh=1, oid=OID, epoch=EPOCH):
        packed = READ.pack(fh, unique, 3 * OBJECT_SIZE + offset, size, monotonic_ns(), oid)
        return self.threads.read(self.files, epoch, packed)

    def collect(self):
        with suppress(BlockingIOError):
            os.eventfd_read(self.bell)
        self.given_back += [READ.unpack(each)[1] for each in self.threads.collect()[1]]
        for reply in drain(self.kernel):
            size, code, unique = protocol.OUT_HEADER.unpack_from(reply)
            assert (size, code, unique in self.replies) == (len(reply), 0, False)
            self.replies[unique] = reply[protocol.OUT_HEADER_SIZE :]

    def wait_for(self, count):
        while len(self.forgotten) + len(self.given_back) < count:
            assert select.select([self.bell, self.kernel], [], [], DEADLINE_S)[0]
            self.collect()

    def finish(self):
        """Do all jobs in this thread."""
        self.threads.flush()
        self.threads.close()
        self.threads.work()
        self.collect()


@pytest.fixture(params=["compiled", "twin"])
def module(request):
    return io_threads if request.param == "twin" else kernels.compiled("io_threads")


@pytest.fixture
def loop(tmp_path, module):
    with Loop(tmp_path, module) as made:
        yield made


def test_each_request_ends_once_while_the_loop_withdraws_some(tmp_path, module):
    rng, wanted, reads = random.Random(1), {}, set()
    with Loop(tmp_path, module, most_running=3) as loop:
        loop.start(6)
        for unique in count():
            # On a busy machine, most reads are withdrawn before a thread gets to them.
            if unique >= 800 and len(reads & loop.replies.keys()) > 50:
                break
            offset, size = rng.randrange(50) * BLOCK, rng.choice([1, 1, 2, 9]) * BLOCK
            wanted[unique] = DATA[offset : offset + size]
            if rng.random() < 0.3:
                assert loop.threads.reply(unique, wanted[unique])
            else:
                assert loop.read(unique, offset, size, fh=rng.randrange(4))
                reads.add(unique)
            if rng.random() < 0.2:
                loop.threads.flush()
                loop.wait_for(unique - 20)
                loop.threads.withdraw_file(0)
            if rng.random() < 0.02:
                loop.threads.withdraw_late(loop.rig.node, NEVER_NS)
                os.posix_fadvise(loop.files.node.files[0], 0, 0, os.POSIX_FADV_DONTNEED)
        loop.threads.flush()
        loop.wait_for(len(wanted))
    assert sorted(loop.forgotten + loop.given_back) == list(wanted)
    assert all(loop.replies[unique] == wanted[unique] for unique in loop.forgotten)
    answered, tallies, costs, _ = loop.threads.report()
    assert answered == len(loop.replies) == len(loop.forgotten)
    assert sum(tally[1] for tally in tallies) == len(reads & loop.replies.keys()) > 50
    assert not costs
    assert loop.files.load[:2].tolist() == [0, 0]


def test_what_a_job_cannot_hold_is_refused(loop):
    assert not loop.read(1, oid=OTHER)
    for offset, size in (1, BLOCK), (0, 0), (0, 65 * BLOCK), (OBJECT_SIZE - BLOCK, 2 * BLOCK):
        assert not loop.read(1, offset, size)
    most = io_threads.MOST_JOBS
    assert sum(loop.read(unique, size=len(DATA)) for unique in range(most + 1)) == most
    assert not loop.threads.reply(1, b"")
    assert loop.threads.report()[2] == {(1, True): most * (REQUEST_COST + len(DATA))}


@pytest.mark.parametrize(
    "change",
    [
        lambda loop: loop.rig.show(data=b"newer"),
        lambda loop: loop.rig.view.clear(),
        lambda loop: Drive(loop.rig.path).rot(OID, 0),
        lambda loop: loop.threads.withdraw_file(1),
        lambda loop: loop.threads.withdraw_late(loop.rig.node, NEVER_NS),
    ],
    ids=["rewritten", "new map", "damaged", "fenced", "late"],
)
def test_a_read_is_given_back_after_a_change(loop, change):
    assert loop.read(1)
    change(loop)
    loop.finish()
    assert (loop.replies, loop.given_back) == ({}, [1])


@pytest.mark.parametrize("limit", [None, "most_requests", "most_bytes", "sample", "threads"])
def test_uncached_reads_keep_to_the_drives_limits(tmp_path, module, limit):
    with Loop(tmp_path, module, most_running=int(limit == "threads")) as loop:
        evict(tmp_path / "segments/0")
        loop.rig.read()
        if limit == "sample":
            loop.files.load[SAMPLE_AT_NS] = 0
        elif limit in loop.files._fields:
            loop.files = loop.files._replace(**{limit: 0})
        for block in 0, 20, 40:
            assert loop.read(block, block * BLOCK)
        loop.finish()
        served = {None: [0, 20, 40], "sample": [0, 40]}.get(limit, [0])
        assert loop.replies == {block: DATA[block * BLOCK :][:BLOCK] for block in served}
        assert loop.rig.node.take_unreported() == len(served) - 1
        assert loop.threads.report()[3] == (limit == "threads")


def test_a_reply_that_the_kernel_refuses_is_forgotten_but_not_counted(loop):
    loop.kernel.shutdown(socket.SHUT_RDWR)
    assert loop.threads.reply(1, b"")
    loop.finish()
    assert (loop.forgotten, loop.threads.report()[0]) == ([1], 0)
