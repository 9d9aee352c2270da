"""What a program waits for because nodes are gone is told of, with the reason (I12)."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from fakes.static_cluster import static_cluster
from fakes.static_mount import StaticMount, StaticRecord
from fakes.waiting import wait_until
from sheepfs.replication import stalls
from sheepfs.runtime.callbacks import read_bytes

BLOCK = 4096


@pytest.mark.parametrize(
    ("stopped", "reason"),
    [
        ((2, 3), "group 1 has 1 of 2 needed members in sync"),
        ((1, 2, 3), "a read waits: no connection to node 1, 2, 3"),
    ],
    ids=["the first write to an object", "a read"],
)
async def test_what_waits_for_nodes_that_are_gone_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stopped: tuple[int, ...], reason: str
) -> None:
    monkeypatch.setattr(stalls, "STALL_LOG_S", 0.1)
    async with static_cluster(tmp_path) as (cluster, _):
        here = StaticMount(cluster, StaticRecord())
        await here.start()
        await here.write(0, b"a" * BLOCK)
        await here.volume.detach()
        await here.volume.attach()  # What a VM does that starts again.
        assert await here.read(0, BLOCK) == b"a" * BLOCK
        for number in stopped:
            cluster.nodes[number].stop()
        is_read = len(stopped) == 3
        cluster.publish([1, 2, 3] if is_read else [1], vanished=is_read)
        here.router.take_map(cluster.map)
        async with trio.open_nursery() as nursery:
            if is_read:
                nursery.start_soon(here.read, 0, BLOCK)
            else:
                nursery.start_soon(here.write, 0, b"b" * BLOCK)
            await wait_until(lambda: here.volume.stalled == reason)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_snapshot", [False, True])
async def test_a_read_without_holding_the_disk_says_so_too(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_snapshot: bool
) -> None:
    """A backup reads a snapshot, or a disk that is switched off."""
    monkeypatch.setattr(stalls, "STALL_LOG_S", 0.1)
    async with static_cluster(tmp_path) as (cluster, _):
        here = StaticMount(cluster, StaticRecord())
        await here.start()
        await here.write(0, b"a" * BLOCK)
        snapshot = await here.snapshot()
        await here.volume.detach()
        volume = here.frozen(snapshot) if is_snapshot else here.volume
        assert await read_bytes(volume, 0, BLOCK) == b"a" * BLOCK
        for node in cluster.nodes.values():
            node.stop()
        cluster.publish([1, 2, 3], vanished=True)
        here.router.take_map(cluster.map)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_bytes, volume, 0, BLOCK)
            await wait_until(lambda: volume.stalled.startswith("a read waits: no connection"))
            nursery.cancel_scope.cancel()


class Kind:
    oldest = None

    def __init__(self, name):
        self.why_stalled = lambda: name


async def reasons(watch, kinds, seconds):
    """Look once a second. Each item of `seconds` has the oldest operation of each kind."""
    found = []
    for operations in seconds:
        for kind, operation in zip(kinds, operations, strict=True):
            kind.oldest = None if operation == "-" else operation
        found.append(watch.look() or "-")
        await trio.sleep(1)
    return "".join(found)


@pytest.mark.parametrize(
    ("afterwards", "expected"),
    [
        (["--", "-b"], "--"),
        (["-b"] * 6 + ["--"], "AAAAAB-"),
        (["-b", "-b", "c-", "c-", "--"], "AAAA-"),
        (["-b", "-c"] + ["-d"] * 6, "AAAAAAAB"),
        (["-b", "-c", "-d", "-e", "-e"], "AAA--"),
        (["-b", "-c", "-d", "-d", "-e", "-f", "-f", "-g"], "AAAAA---"),
    ],
    ids=["idle", "a second wait", "a third wait", "a wait after quick steps", "busy", "slow"],
)
async def test_a_stall_lasts_while_its_request_waits_for_something_else(
    autojump_clock, afterwards, expected
):
    kinds = Kind("A"), Kind("B")
    watch = stalls.StallWatch(1, *kinds)
    assert await reasons(watch, kinds, ["a-"] * 6) == "-----A"
    assert await reasons(watch, kinds, afterwards) == expected


async def test_a_stall_of_the_attach_is_continued_by_the_first_write(autojump_clock):
    kinds = [Kind("W")]
    watch = stalls.StallWatch(1, *kinds)
    watch.take_over("A")
    assert await reasons(watch, kinds, "wwwwww-") == "AAAAAW-"
