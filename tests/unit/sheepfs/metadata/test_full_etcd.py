"""An etcd at its quota is named as the cause, beforehand too, and room can be made."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
import trio

from fakes.etcd_process import EtcdProcess
from sheepctl.__main__ import main
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.store import StoreFullError

QUOTA_BYTES = 2_000_000
DEADLINE_S = 60.0


@pytest.fixture
def small(tmp_path: Path) -> Iterator[EtcdProcess]:
    process = EtcdProcess(tmp_path)
    process.options = [f"--quota-backend-bytes={QUOTA_BYTES}"]
    process.start()
    yield process
    process.stop()


async def fill(etcd: Etcd) -> tuple[int, int | None]:
    """Rewrite one key until etcd is full; return the last confirmed value and revision."""
    last: tuple[int, int | None] = (0, None)
    for number in count(1):
        value = b"%d " % number + os.urandom(50_000)
        try:
            last = number, await etcd.commit(Transaction([], [Put("a", value)]))
        except StoreFullError:
            break
    return last


async def test_a_full_etcd_says_so_and_takes_changes_again_after_compacting(
    small: EtcdProcess, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Etcd(small.endpoint, DEADLINE_S) as etcd:
        (member,) = await etcd.members()
        assert member.alarms == ()
        number, revision = await fill(etcd)
        found = await etcd.get("a")
        assert found is not None
        assert (int(found.value.split()[0]), found.mod_revision) == (number, revision)
        for call in (etcd.grant(5), etcd.commit(Transaction([], [Put("b", b"")]))):
            with pytest.raises(StoreFullError, match=r"out of space.*metadata compact") as caught:
                await call
            assert caught.value.errno == errno.ENOSPC
        (member,) = await etcd.members()
        assert member.alarms == ("NOSPACE",)

        line = ["--etcd", small.endpoint, "metadata", "compact", "--json"]
        assert await trio.to_thread.run_sync(main, line) == 0
        assert json.loads(capsys.readouterr().out)["problems"] == []
        assert await etcd.get("a") == found
        assert await etcd.commit(Transaction([], [Put("b", b"")]))
        await etcd.make_room()
        await etcd.make_room()  # There is nothing left to compact.


async def test_members_tell_their_limits(small: EtcdProcess) -> None:
    async with Etcd(small.endpoint, DEADLINE_S) as etcd:
        with trio.fail_after(DEADLINE_S):
            # On a busy machine the metrics may come too late.
            while not (member := (await etcd.members())[0]).quota_bytes:
                await trio.sleep(0.05)
    assert 0 < member.size_bytes < member.quota_bytes == QUOTA_BYTES
    assert 0 < member.open_files < member.most_files
    assert 0 < member.fast_syncs <= member.syncs
