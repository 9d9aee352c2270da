"""Appends that the event loop starts, on a real file system. Power cuts: e2e/test_disk_cache.py."""

import errno
import os

import pytest
import trio

from fakes.faulty_disk import FaultyDisk
from fakes.waiting import DEADLINE_S, becomes_readable
from sheepfs import poller
from sheepfs.core.errors import DiskError
from sheepfs.core.geometry import BLOCK_SIZE
from storaged.replica.diskwork import DiskWork
from storaged.replica.log_appender import LogAppender
from storaged.store.direct_writer import DirectWriter, has_direct_io
from storaged.store.disk import FileDisk
from storaged.store.format import cluster_hash
from storaged.store.replay import Replay
from store.helpers import CLUSTER, flush, put
from store.test_intent_log import LAYER, A, blocks, start


@pytest.fixture
def store(tmp_path):
    store = start(FileDisk(tmp_path))
    put(store, A, 0, blocks("aaaa"), create=True)
    flush(store)
    yield store
    store.close(clean=False)


@pytest.fixture
def writer(store):
    return direct_writer(store)


def direct_writer(store):
    with open(f"{store.directory.disk.root}/lock") as file:
        if not has_direct_io(file.fileno()):
            pytest.skip("no direct I/O")
    try:
        writer = store.log.enable_direct()
    except OSError as error:
        pytest.skip(f"no direct I/O: {error.strerror}")
    assert store.grow_log()
    return writer


def queue(store, block, letters):
    put(store, A, block * BLOCK_SIZE, blocks(letters))
    assert store.log_changes(LAYER)


def wait_ended(writer):
    assert becomes_readable(writer, DEADLINE_S)
    assert writer.has_ended()
    assert not writer.has_ended()


def replayed(store):
    """Return block -> letter, as a replay would write them."""
    directory = store.directory
    replay = Replay(directory.disk, cluster_hash(CLUSTER), directory.superblock.log)
    assert not replay.is_damaged
    return {n: chr(data[0]) for redo in replay.redo(None) for n, data in redo.blocks.items()}


def test_an_append_counts_only_once_it_has_ended_and_only_for_what_it_took(store, writer):
    queue(store, 0, "bc")
    assert store.log.start_commit()
    queue(store, 2, "d")
    assert not store.log.start_commit(), "one at a time"
    assert store.log.durable == 0
    wait_ended(writer)
    assert store.log.end_commit()
    assert (store.log.durable, store.log.count) == (2, 3)
    assert replayed(store) == {0: "b", 1: "c"}


def test_a_blocking_commit_finishes_the_append_in_flight_before_its_own(store, writer):
    queue(store, 0, "bb")
    assert store.log.start_commit()
    queue(store, 1, "c")
    store.log.commit()
    assert replayed(store) == {0: "b", 1: "c"}
    wait_ended(writer)
    assert store.log.end_commit()


def test_direct_and_buffered_appends_take_turns_as_the_log_wraps(store, writer):
    direct = []
    for turn, letter in enumerate("bcdefghijklmnopqrstu"):
        count = (1, 62, 63, 40)[turn % 4]
        queue(store, 0, letter * count)
        if store.log.start_commit():
            direct.append(count)
            wait_ended(writer)
            assert store.log.end_commit()
        else:
            store.log.commit()
        assert replayed(store) == dict.fromkeys(range(count), letter)
        flush(store)
    assert set(direct) == {1, 62, 40}
    assert len(direct) < 15, "one that wraps is left to a thread"


def test_an_append_that_the_device_refuses_is_made_through_the_page_cache(store, writer):
    writer.start = lambda data, offset: DirectWriter.start(writer, data, offset + 1)
    queue(store, 0, "b")
    assert store.log.start_commit()
    wait_ended(writer)
    assert not store.log.end_commit()
    assert store.log.durable == 0
    store.log.commit()
    assert replayed(store) == {0: "b"}


def fail_after_the_write(writer):
    def wait():
        DirectWriter.wait(writer)
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    writer.wait = wait


@pytest.mark.parametrize("order", [("end_commit", "commit"), ("commit", "end_commit")])
def test_a_failed_append_is_final_for_the_loop_and_for_threads(store, writer, order):
    fail_after_the_write(writer)
    queue(store, 0, "b")
    assert store.log.start_commit()
    wait_ended(writer)
    for name in order:
        with pytest.raises(DiskError):
            getattr(store.log, name)()
    assert store.log.durable == 0


def test_closing_waits_for_the_append_in_flight(store, writer):
    queue(store, 0, "b")
    assert store.log.start_commit()
    store.log.close()
    assert replayed(store) == {0: "b"}


def test_other_file_systems_have_no_direct_appends():
    with pytest.raises(OSError, match="neither ext4 nor XFS"):
        start(FaultyDisk()).log.enable_direct()


def test_the_loop_appends_without_a_thread_unless_a_sync_is_under_way(store, writer):
    work = DiskWork(pytest.fail)
    appender = LogAppender(store.log, work)
    threads, commit = [], store.log.commit
    store.log.commit = lambda: threads.append(commit())

    async def append(block, letter):
        queue(store, block, letter)
        send, receive = trio.open_memory_channel(1)
        appender.start(send.send_nowait)
        return await receive.receive()

    async def main():
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(appender.run)
                while appender._poller is None:
                    await trio.lowlevel.checkpoint()
                assert (await append(0, "b"), len(threads)) == (None, 0)
                work.begin_write()
                assert (await append(1, "c"), len(threads)) == (None, 1)
                work.end_write()
                assert replayed(store) == {0: "b", 1: "c"}
                fail_after_the_write(writer)
                assert isinstance(await append(2, "d"), DiskError)
                assert not work.is_busy
                nursery.cancel_scope.cancel()

    poller.run(main)
