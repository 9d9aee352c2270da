"""An etcd that lists its members for root only, as version 3.5.28 does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from fakes.etcd_process import EtcdProcess, free_ports
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.etcd_member import Member, grpc
from sheepfs.metadata.etcd_survey import are_one, identify

WAIT_S = 60.0


class _Denial(grpc.RpcError):
    """Stands for the method MemberList, for its future, and for their error."""

    def code(self) -> Any:
        return grpc.StatusCode.PERMISSION_DENIED

    def __call__(self, *_: object) -> None:
        raise _Denial

    result = __call__

    def future(self, *_: object) -> _Denial:
        return self


@pytest.fixture(autouse=True)
def _deny_lists(monkeypatch: pytest.MonkeyPatch) -> None:
    real = Member.client

    def client(member: Member) -> Any:
        found = real(member)
        found.clusterstub.MemberList = _Denial()
        return found

    monkeypatch.setattr(Member, "client", client)


async def test_the_endpoints_stand_for_the_members(etcd_process: EtcdProcess) -> None:
    there, nobody = etcd_process.endpoint, f"127.0.0.1:{free_ports(1)[0]}"
    async with Etcd(f"{there},{nobody}", WAIT_S) as etcd:
        with trio.fail_after(WAIT_S):
            while not (members := await etcd.members())[0].answers:
                await trio.sleep(0.05)
    assert [(one.name, one.answers) for one in members] == [(there, True), (nobody, False)]


async def test_separate_etcds_are_still_told_apart(
    etcd_process: EtcdProcess, tmp_path: Path
) -> None:
    other = EtcdProcess(tmp_path)
    other.start()
    try:
        async with Etcd(f"{etcd_process.endpoint},{other.endpoint}") as etcd:
            found = await trio.to_thread.run_sync(identify, etcd._members, WAIT_S)
            assert len(found) == 2
            assert not are_one(found, *etcd._members)
    finally:
        other.stop()
