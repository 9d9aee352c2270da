"""One volume over real replicas: sizes, holes, flushes, who may read and what fails how."""

from __future__ import annotations

import errno
import logging
import math
from functools import partial
from pathlib import Path

import pytest
import trio
import trio.testing

from fakes.static_cluster import StaticCluster
from fakes.static_mount import LAYER, StaticMount
from fakes.waiting import DEADLINE_S, wait_until
from sheepfs.core.errors import (
    HeldElsewhereError,
    OutcomeUnknownError,
    SheepError,
    Status,
    UnreachableError,
)
from sheepfs.core.geometry import OBJECT_SIZE, data_object, map_object
from sheepfs.core.records import VdiRecord
from sheepfs.core.wire import Header, Op
from sheepfs.metadata.attach import Attachment
from sheepfs.replication import replicator, sending
from sheepfs.runtime.callbacks import OperationError
from sheepfs.volume import attached, flusher, stored_reads
from unit.sheepfs.volume.one_disk import BLOCK, A, B, copies, fill, mounted

# -- size and map -------------------------------------------------------------------------------


async def test_a_write_past_the_end_grows_the_vdi_and_a_flush_saves_it(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (_, here, _there):
        await here.write(OBJECT_SIZE + 5, b"x")
        assert here.volume.size == OBJECT_SIZE + 6
        assert here.etcd.record.size == 0
        await here.flush()
        assert (here.etcd.record.size, here.etcd.record.maps) == (OBJECT_SIZE + 6, 1)
        assert await here.read(0, 2 * OBJECT_SIZE) == bytes(OBJECT_SIZE + 5) + b"x"
        saves = len(here.saves)
        await here.write(OBJECT_SIZE, b"y")
        await here.flush()
        assert len(here.saves) == saves


async def test_what_was_cut_is_gone_when_grown_again_also_after_a_crash(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (_, here, there):
        await here.write(0, b"a" * (OBJECT_SIZE + BLOCK))
        await here.flush()
        await here.volume.resize(100)
        await here.end()
        await there.volume.attach()
        assert there.volume.size == 100
        await there.volume.resize(2 * OBJECT_SIZE)
        found = await there.read(0, 2 * OBJECT_SIZE)
        assert found == b"a" * 100 + bytes(2 * OBJECT_SIZE - 100)


async def test_a_size_is_saved_though_etcd_may_have_another_one_since_its_answer_was_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path) as (_, here, _):
        await here.write(0, A)
        await here.flush()

        async def save(attachment: Attachment, record: VdiRecord) -> None:
            here.etcd.record = record
            raise OutcomeUnknownError("no answer")

        with monkeypatch.context() as lost:
            lost.setattr(here, "save", save)
            with pytest.raises(OutcomeUnknownError):
                await here.volume.resize(OBJECT_SIZE)
        await here.volume.resize(BLOCK)
        await here.flush()
        assert here.etcd.record.size == BLOCK


async def test_what_is_written_after_an_interrupted_cut_stays(tmp_path: Path) -> None:
    async with mounted(tmp_path, 20 * OBJECT_SIZE) as (_, here, there):
        for index in range(20):
            await here.write(index * OBJECT_SIZE, A)
        await here.flush()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.volume.resize, 0)
            await wait_until(lambda: here.held.map.get(2) == 0)
            nursery.cancel_scope.cancel()
        await here.write(0, B)
        await here.write(10 * OBJECT_SIZE, B)
        await here.volume.detach()
        assert there.etcd.record.clean
        assert there.etcd.record.size > 10 * OBJECT_SIZE
        assert await there.read(0, BLOCK) == B
        assert await there.read(10 * OBJECT_SIZE, BLOCK) == B


async def test_a_whole_punched_object_is_freed_on_every_node_by_a_flush(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (cluster, here, _):
        await here.write(0, A)
        await here.write(OBJECT_SIZE, B)
        await here.flush()
        await here.volume.punch(0, OBJECT_SIZE)
        assert await here.read(0, BLOCK) == bytes(BLOCK)
        assert copies(cluster, data_object(LAYER, 0)) == [A] * 3
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 0)) == [None] * 3)
        assert here.volume.attributes().allocated == OBJECT_SIZE
        await here.write(1, b"x")
        assert await here.read(0, 3) == b"\0x\0"


async def test_an_object_written_again_before_its_hole_was_flushed_stays(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        await here.volume.punch(0, OBJECT_SIZE)
        await here.write(BLOCK, B)
        await here.flush()
        await here.flush()
        assert copies(cluster, data_object(LAYER, 0)) == [bytes(BLOCK)] * 3
        assert await here.read(0, 2 * BLOCK) == bytes(BLOCK) + B


async def test_a_punch_of_an_object_that_is_being_made_leaves_zeros(tmp_path: Path) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (_, here, _there):
        await here.volume.attach()
        await here.read(0, 1)
        codes: list[int] = []
        here.volume.write(0, A, codes.append)
        await here.volume.punch(0, OBJECT_SIZE)
        await here.write(BLOCK, B)
        await here.flush()
        assert codes == [0]
        assert await here.read(0, 3 * BLOCK) == bytes(BLOCK) + B + bytes(BLOCK)
        assert here.volume.attributes().allocated == OBJECT_SIZE


async def test_a_punch_of_a_petabyte_of_nothing_is_quick_and_small(
    tmp_path: Path, record_stall
) -> None:
    async with mounted(tmp_path, 1 << 50) as (_, here, _there):
        with trio.fail_after(30):
            began = trio.current_time()
            await here.volume.punch(0, 1 << 50)
            assert await here.volume.seek_data(0) is None
            record_stall("discarding 1 PiB of nothing", trio.current_time() - began, 1)
            await here.write(1 << 49, A)
            began = trio.current_time()
            assert await here.volume.seek_data(5) == 1 << 49
            assert await here.volume.seek_hole(1 << 49) == (1 << 49) + BLOCK
            record_stall("seeking in 1 PiB", trio.current_time() - began, 5)


# -- who may read and write ---------------------------------------------------------------------


async def test_a_mount_that_does_not_hold_the_vdi_reads_what_was_flushed(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (_, here, there):
        await here.write(0, A)
        await here.flush()
        there.volume.refresh("test", there.etcd.record)
        assert await there.read(0, BLOCK) == A
        assert there.volume.attachment is None
        with pytest.raises(OperationError, match="EBUSY"):
            await there.write(0, B)
        with pytest.raises(HeldElsewhereError):
            await there.volume.attach()


async def test_reads_go_on_while_etcd_hangs_and_see_what_is_new_once_it_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stored_reads, "LOOK_S", 0.05)
    monkeypatch.setattr(stored_reads, "READER_MAP_S", 0.01)
    async with mounted(tmp_path) as (_, here, there):
        await here.write(0, A)
        await here.volume.detach()
        assert await there.read(0, BLOCK) == A
        asked, answers = 0, trio.Event()

        async def read_record(vdi: int) -> tuple[str, VdiRecord]:
            nonlocal asked
            asked += 1
            await answers.wait()
            return "test", there.etcd.record

        monkeypatch.setattr(there, "read_record", read_record)
        await trio.sleep(0.02)
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(there.read, 0, BLOCK)
        for _ in range(10):
            assert await there.read(0, BLOCK) == A
            await trio.sleep(0.01)
        assert asked == 2  # once for all who read, once by who waits for the answer
        await here.write(BLOCK, B)
        await here.volume.detach()
        answers.set()
        await wait_until(lambda: there.volume.size == 2 * BLOCK)
        assert await there.read(BLOCK, BLOCK) == B


async def test_a_read_after_a_detach_does_not_hold_the_vdi_again(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (_, here, there):
        await here.write(0, A)
        await here.volume.detach()
        assert await here.read(0, BLOCK) == A
        await there.volume.attach()
        assert await there.read(0, BLOCK) == A


async def test_what_is_written_during_a_detach_is_flushed_or_attaches_again(
    tmp_path: Path,
) -> None:
    async with mounted(tmp_path, 8 * OBJECT_SIZE) as (_, here, there):
        await here.write(0, A)
        codes: list[int] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(here.volume.detach)
            for i in range(1, 8):
                for _ in range(3):
                    await trio.sleep(0)
                here.volume.write(i * OBJECT_SIZE, A, codes.append)
                here.volume.flush(codes.append)
        await wait_until(lambda: len(codes) == 14)
        assert set(codes) == {0}
        await here.volume.detach()
        assert here.etcd.record.clean
        there.volume.refresh("test", there.etcd.record)
        for i in range(8):
            assert await there.read(i * OBJECT_SIZE, BLOCK) == A


async def test_a_read_beside_a_creation_that_stalls_gives_zeros(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.volume.attach()
        await here.read(0, 1)
        cluster.nodes[1].stop()
        await wait_until(lambda: here.router.link(1) is None)
        codes: list[int] = []
        here.volume.write(0, A, codes.append)
        assert await here.read(BLOCK, BLOCK) == bytes(BLOCK)
        assert await here.volume.seek_data(0) is None
        assert not codes
        cluster.publish([2, 3])
        await wait_until(lambda: codes == [0])
        assert await here.read(0, BLOCK) == A


async def test_what_is_written_to_an_object_is_read_though_its_creation_is_sent_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "RETRY_S", math.inf)
    async with mounted(tmp_path, OBJECT_SIZE) as (_, here, _):
        await here.volume.attach()
        await here.read(0, 1)
        codes: list[int] = []
        here.volume.write(0, A, codes.append)
        creation = here.held.replicator.objects[data_object(LAYER, 0)].writes[0]
        # A member was busy; all others have carried it out.
        here.held.replicator.sender.park(creation)
        await here.write(BLOCK, B)
        assert codes == [0]
        assert await here.read(0, 2 * BLOCK) == A + B
        await here.flush()


# -- flushes ------------------------------------------------------------------------------------


async def test_lost_writes_are_told_to_every_flush_also_when_none_waited_for_the_failed_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flusher, "FLUSH_EVERY_S", 0.01)
    async with mounted(tmp_path) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        replicator = here.held.replicator
        unflushed = replicator.unflushed
        unflushed.lose(set())
        await here.write(0, B)
        await wait_until(lambda: unflushed._intact)
        for _ in range(2):
            with pytest.raises(OperationError, match="EIO"):
                await here.flush()
        assert not unflushed.groups, "it is carried out all the same"
        assert copies(cluster, data_object(LAYER, 0)) == [B] * 3


async def test_flushes_fail_when_all_nodes_that_had_the_writes_died(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        await here.write(0, B)
        for node in cluster.nodes.values():
            node.clean = False
            node.stop()
        for node in cluster.nodes.values():
            await node.start()
        cluster.publish([2], [1, 3])
        for _ in range(2):
            with pytest.raises(OperationError, match="EIO"):
                await here.flush()
        assert await here.read(0, BLOCK) in (A, B)


async def test_nobody_waits_for_ever_for_a_flush_of_a_vdi_that_is_let_go(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        await here.write(0, B)
        for node in cluster.nodes.values():
            node.server.handlers[7] = lambda client, header, payload: None
        codes: list[int] = []
        here.volume.flush(codes.append)
        here.volume.flush(codes.append)
        await trio.sleep(0)
        here.volume.fence("taken over")
        await here.volume.detach()
        for node in cluster.nodes.values():
            node.stop()
        await wait_until(lambda: len(codes) == 2)
        assert codes == [errno.EIO] * 2
        assert not here.etcd.record.clean


# -- no space -----------------------------------------------------------------------------------


async def test_a_creation_without_space_leaves_a_hole_and_no_object(tmp_path: Path) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, there):
        await here.write(0, A)
        await here.flush()
        fill(here, 3)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(OBJECT_SIZE, B)
        assert await here.read(OBJECT_SIZE, BLOCK) == bytes(BLOCK)
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 1)) == [None] * 3)
        assert here.volume.attributes().allocated == OBJECT_SIZE
        await here.volume.detach()
        assert here.etcd.record.clean
        there.volume.refresh("test", there.etcd.record)
        assert await there.read(0, OBJECT_SIZE + BLOCK) == A + bytes(OBJECT_SIZE)


async def test_a_copy_without_space_leaves_the_frozen_object_and_no_other(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.snapshot()
        copy = data_object(here.held.open_layer, 0)
        fill(here, 3)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(BLOCK, B)
        await here.flush()
        await wait_until(lambda: copies(cluster, copy) == [None] * 3)
        assert await here.read(0, 2 * BLOCK) == A + bytes(BLOCK)


async def test_a_write_without_space_leaves_all_replicas_as_they_were(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        fill(here, 3)
        codes: list[int] = []
        for i in range(1, 9):
            here.volume.write(i * BLOCK, B, codes.append)
        await wait_until(lambda: len(codes) == 8)
        assert set(codes) == {errno.ENOSPC}
        assert await here.read(0, 2 * BLOCK) == A + bytes(BLOCK)
        await here.write(0, B)
        await here.volume.punch(0, 100)
        expected = bytes(100) + B[100:]
        assert copies(cluster, data_object(LAYER, 0)) == [expected] * 3
        assert await here.read(0, 2 * BLOCK) == expected + bytes(BLOCK)
        await here.volume.detach()
        assert here.etcd.record.clean


async def test_a_write_is_taken_back_where_it_took_the_last_room(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        for node in (1, 2):
            cluster.nodes[node].probe.fill(blocks=1)
        fill(here, 3)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(BLOCK - 100, B)
        assert await here.read(0, 2 * BLOCK) == A + bytes(BLOCK)
        await here.write(0, B)
        assert copies(cluster, data_object(LAYER, 0)) == [B] * 3


async def test_an_object_that_not_all_members_have_room_for_is_not_made_on_any(
    tmp_path: Path,
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.volume.attach()
        await here.read(0, 1)
        fill(here, 3)
        codes: list[int] = []
        for i in range(3):
            here.volume.write(i * BLOCK, A, codes.append)
        replicator = here.held.replicator
        second = replicator.objects[data_object(LAYER, 0)].writes[1]
        # One that had room for the first was faster than the one that had none at all.
        link = here.router.link(1)
        assert link is not None
        refusal = {"status": Status.NO_SPACE, "request": second.request}
        replicator.refused(
            second, link, Header(**{**dict.fromkeys(Header._fields, 0), **refusal}), None
        )
        await wait_until(lambda: codes == [errno.ENOSPC] * 3)
        assert await here.read(0, 3 * BLOCK) == bytes(3 * BLOCK)
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 0)) == [None] * 3)


@pytest.mark.parametrize("status", [Status.NO_SPACE, Status.BAD_REQUEST])
async def test_writes_fail_with_the_creation_that_they_build_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, status: Status
) -> None:
    """The object was discarded, and is still on the members: they would take these writes."""
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (_, here, _):
        await here.write(0, A)
        replicator = here.held.replicator
        codes: dict[str, int] = {}
        with monkeypatch.context() as patch:
            patch.setattr(replicator.sender, "send", lambda write: None)
            here.volume.write(1, b"old", partial(codes.__setitem__, "old"))
            await here.volume.punch(0, OBJECT_SIZE)
            here.volume.write(0, A, partial(codes.__setitem__, "creation"))
            here.volume.write(BLOCK, B, partial(codes.__setitem__, "later"))
        _, creation, _ = replicator.objects[data_object(LAYER, 0)].writes
        refusal = Header(**{**dict.fromkeys(Header._fields, 0), "status": status})
        replicator.refused(creation, here.router.link(1), refusal, None)
        replicator.sender.send_stale(here.router.map)
        await wait_until(lambda: len(codes) == 3)
        assert codes["later"] == codes["creation"] != 0
        await here.write(2 * BLOCK, B)
        assert await here.read(0, 3 * BLOCK) == bytes(2 * BLOCK) + B


async def test_a_full_disk_still_frees_objects(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        for node in cluster.nodes:
            fill(here, node)
        await here.volume.punch(0, OBJECT_SIZE)
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 0)) == [None] * 3)
        assert copies(cluster, map_object(LAYER, 0)) == [bytes(BLOCK)] * 3


async def test_no_room_for_a_first_write_is_no_failure_of_the_disk(tmp_path: Path) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        cluster.nodes[2].probe.fill_unnoticed()
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(0, A)
        assert not cluster.nodes[2].disk_errors


async def test_a_disk_that_fails_is_waited_for_until_it_is_voted_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.volume.detach()
        await here.volume.attach()
        store = cluster.nodes[1].store
        store.health.fail(OSError(errno.EIO, "bad sector"), "test")
        codes: list[int] = []
        here.volume.write(0, B, codes.append)
        for _ in range(50):
            assert await here.read(BLOCK, BLOCK) == bytes(BLOCK)
        assert not codes
        monkeypatch.setattr(cluster.nodes[1], "clean", False)
        cluster.nodes[1].stop()
        cluster.publish([2, 3])
        await wait_until(lambda: codes == [0])
        assert await here.read(0, BLOCK) == B


async def test_a_write_beyond_the_largest_vdi_is_refused(tmp_path: Path) -> None:
    async with mounted(tmp_path) as (_, here, _there):
        await here.volume.attach()
        with pytest.raises(OperationError, match="EFBIG"):
            await here.write((1 << 50) - 1, b"xx")
        with pytest.raises(SheepError):
            await here.volume.resize(1 << 51)


async def begin_joining(cluster: StaticCluster, here: StaticMount) -> None:
    """Write A to the first block; node 3 has to catch up, and stays among those that join."""
    await here.write(0, A)
    await here.flush()
    cluster.auto_join = False
    cluster.publish([1, 2], [3])


async def test_a_joining_member_is_taken_back_too_when_another_has_no_space(
    tmp_path: Path,
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await begin_joining(cluster, here)
        await here.write(0, B)
        fill(here, 2)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(BLOCK, B)
        await here.write(0, A)
        assert copies(cluster, data_object(LAYER, 0)) == [A] * 3
        versions = {node.store.get(data_object(LAYER, 0)) for node in cluster.nodes.values()}
        assert len({entry.version for entry in versions if entry}) == 1


async def test_a_member_that_has_caught_up_and_has_no_space_is_level_before_the_next_read(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await begin_joining(cluster, here)
        oid = data_object(LAYER, 0)
        joining = cluster.nodes[3].replica.local.joins.of(oid)
        await wait_until(lambda: joining.is_complete)
        fill(here, 3)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(BLOCK, B)
        read: list[bytes] = []

        async def reads() -> None:
            read.append(await here.read(BLOCK, BLOCK))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(reads)
            await wait_until(lambda: caplog.text.count("repair of") > 1)
            assert not read
            cluster.publish([1, 2, 3])
        assert read == [bytes(BLOCK)]
        assert copies(cluster, oid) == [A] * 3


async def test_a_member_that_joins_and_cannot_be_levelled_copies_the_object_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (cluster, here, _):
        await begin_joining(cluster, here)
        oid = data_object(LAYER, 0)
        node = cluster.nodes[3].replica
        joining = node.local.joins.of(oid)
        await wait_until(lambda: oid in joining.in_sync)
        joining.is_complete = False
        joining.miss(oid, 1 << 60)  # Acknowledged, and taken back together with what comes.
        fill(here, 2)

        async def pull(*_args: object, **_options: object) -> None:
            raise UnreachableError("no member can be reached from here")

        monkeypatch.setattr(node.resyncer, "resync", pull)
        with pytest.raises(OperationError, match="ENOSPC"):
            await here.write(BLOCK, B)
        assert await here.read(BLOCK, BLOCK) == bytes(BLOCK)
        assert joining.missed == {oid: 0}
        assert oid not in joining.in_sync


async def test_a_reader_whose_map_names_what_is_gone_looks_again(tmp_path: Path) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, there):
        await here.write(0, A)
        await here.write(OBJECT_SIZE, B)
        await here.flush()
        assert await there.read(0, BLOCK) == A
        await here.volume.punch(0, OBJECT_SIZE)
        await here.flush()
        await wait_until(lambda: copies(cluster, data_object(LAYER, 0)) == [None] * 3)
        assert await there.read(0, BLOCK) == bytes(BLOCK)


async def test_an_object_that_is_read_while_it_is_discarded_goes_before_the_detach(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        await here.flush()
        replicator = here.held.replicator
        uses = iter([True, True, True])
        monkeypatch.setattr(replicator, "in_use", lambda state: next(uses, False))
        await here.volume.punch(0, OBJECT_SIZE)
        await here.volume.detach()
        assert copies(cluster, data_object(LAYER, 0)) == [None] * 3
        assert next(uses, None) is None


async def test_a_detach_does_not_spin_on_replicas_that_nobody_resyncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (_, here, _):
        await here.write(0, A)
        await here.flush()
        here.held.replicator.state(data_object(LAYER, 0)).distrust()
        flushes, flush = [], here.held.flusher.flush
        monkeypatch.setattr(here.held.flusher, "flush", lambda done: flushes.append(flush(done)))
        await here.volume.detach()
        assert len(flushes) == 1
        assert not here.volume.record.clean


async def test_a_holder_asks_for_reclaim_of_what_it_overwrites(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(attached, "RECLAIM_EVERY_S", 0.02)
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (_, here, _):
        await here.write(0, A)
        await here.snapshot()
        await here.write(OBJECT_SIZE, B)
        await trio.sleep(0.1)
        assert here.reclaims_wanted == 0
        await here.write(0, B)
        await wait_until(lambda: here.reclaims_wanted == 1)
        assert here.held.map.is_dirty is False
        await trio.sleep(0.1)
        assert here.reclaims_wanted == 1


async def test_a_reader_follows_a_rollback(tmp_path: Path) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, there):
        await here.write(0, A)
        snapshot = await here.snapshot()
        await here.write(0, B)
        await here.flush()
        assert await there.read(0, BLOCK) == B
        before = here.volume.record.map
        await here.rollback(snapshot)
        for node in cluster.nodes.values():
            node.probe.delete(map_object(before, 0))
        assert await there.read(0, BLOCK) in (A, B)
        there.volume._reads.map.forget_clean()
        assert await there.read(0, BLOCK) == A


async def test_nothing_is_written_behind_a_snapshot_once_changes_are_held_up(
    tmp_path: Path,
) -> None:
    async with mounted(tmp_path, OBJECT_SIZE) as (_, here, _):
        await here.write(0, A)
        await here.volume.detach()
        await here.volume.attach()
        await here.read(0, 1)
        codes: list[int] = []
        here.volume.write(0, B, codes.append)
        # The object's version is asked for first.
        assert here.held.replicator.state(data_object(LAYER, 0)).queue
        async with here.held.gate.held():
            assert codes == [0]


async def test_changes_are_not_held_up_until_all_objects_are_open(tmp_path: Path) -> None:
    """After a crash one after the other is opened, for minutes: nobody's writes wait for that."""
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, _):
        await here.write(0, A)
        replicator = here.held.replicator
        cluster.nodes[1].server.handlers[Op.STAT] = lambda *_: None
        codes: list[int] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(replicator.open, replicator.state(data_object(LAYER, 1)))
            await trio.testing.wait_all_tasks_blocked()
            here.volume.write(0, B, codes.append)
            with trio.fail_after(DEADLINE_S):
                async with here.held.gate.held():
                    assert codes == [0]
            nursery.cancel_scope.cancel()


async def test_only_a_known_hole_of_a_held_vdi_is_punched_at_once(tmp_path: Path) -> None:
    async with mounted(tmp_path, 3 * OBJECT_SIZE) as (_, here, there):
        punch = here.volume.punch_if_empty
        await here.write(OBJECT_SIZE, A)
        assert punch(0, OBJECT_SIZE)
        assert punch(2 * OBJECT_SIZE, OBJECT_SIZE)
        assert not punch(1, OBJECT_SIZE)
        assert not punch(2 * OBJECT_SIZE - 1, OBJECT_SIZE)
        async with here.held.gate.held():
            assert not punch(0, OBJECT_SIZE)
        await here.volume.detach()
        assert not punch(0, OBJECT_SIZE)
        await there.volume.attach()
        assert not there.volume.punch_if_empty(OBJECT_SIZE, OBJECT_SIZE)


async def test_a_new_size_is_kept_though_the_vdi_is_let_go_while_it_is_cut(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (_, here, there):
        await here.write(OBJECT_SIZE, A)
        punch = here.held.discards.punch

        async def punch_and_let_go(offset: int, length: int) -> None:
            await punch(offset, length)
            await here.volume.detach()

        monkeypatch.setattr(here.held.discards, "punch", punch_and_let_go)
        await here.volume.resize(BLOCK)
        await here.volume.detach()
        await there.volume.look_again()
        assert there.volume.size == BLOCK


async def test_what_is_written_while_a_vdi_is_cut_does_not_come_back_when_it_grows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (_, here, _):
        await here.write(0, A + A)
        await here.write(OBJECT_SIZE, A)
        punch = here.held.discards.punch

        async def punch_and_write(offset: int, length: int) -> None:
            await punch(offset, length)
            await here.write(BLOCK, B)
            await here.write(OBJECT_SIZE, B)

        monkeypatch.setattr(here.held.discards, "punch", punch_and_write)
        await here.volume.resize(BLOCK)
        assert here.volume.size == BLOCK
        await here.volume.resize(2 * OBJECT_SIZE)
        assert await here.read(0, 2 * BLOCK) == A + bytes(BLOCK)
        assert await here.read(OBJECT_SIZE, BLOCK) == bytes(BLOCK)


async def test_what_no_node_has_any_more_can_be_given_up_and_made_anew(tmp_path: Path) -> None:
    async with mounted(tmp_path, 2 * OBJECT_SIZE) as (cluster, here, there):
        await here.write(0, A)
        await here.write(OBJECT_SIZE, B)
        await here.flush()
        await here.volume.detach()
        for node in cluster.nodes.values():
            node.probe.delete(data_object(LAYER, 0))
        with pytest.raises(OperationError, match="EIO"):
            await there.write(0, B)
        await there.volume.punch(0, OBJECT_SIZE)
        assert await there.read(0, BLOCK) == bytes(BLOCK)
        await there.write(BLOCK, A)
        await there.flush()
        assert await there.read(0, 2 * BLOCK) == bytes(BLOCK) + A
        assert await there.read(OBJECT_SIZE, BLOCK) == B


async def test_what_a_holder_knows_of_objects_does_not_grow_with_what_it_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "KNOWN_OBJECTS", 4)
    async with mounted(tmp_path) as (_, here, _):
        known = []
        for index in range(60):
            await here.write(index * OBJECT_SIZE, A)
            if index % 5 == 4:
                await here.flush()
            known.append(len(here.held.replicator.objects))
        assert max(known[-20:]) == max(known[10:30]) < 20
        await here.write(BLOCK, B)
        assert await here.read(0, 3 * BLOCK) == A + B + bytes(BLOCK)
