"""CERTIFY: who gets which certificate."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest

from sheepfs.core.errors import UsageError
from sheepfs.identity.credentials import TOKEN, Peer
from sheepfs.identity.private_key import PublicKey, make_key, public_pem
from sheepfs.identity.roles import Role
from storaged.certification import Certification

NODE = Peer("node-00000001", Role.NODE, "host1", 0.0)
MOUNT = Peer("mount-00000001", Role.MOUNT, "vms", 0.0)
KEY = public_pem(make_key())
UNKNOWN_CURVE = """-----BEGIN PUBLIC KEY-----
MFYwEAYHKoZIzj0CAQYFK4EEAH8DQgAEAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA
AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA==
-----END PUBLIC KEY-----"""


class Identities:
    """Tells what it was asked to sign, and notes who wants to be let in no more."""

    def __init__(self) -> None:
        self.resigned: list[str] = []

    async def certify(
        self, key: PublicKey, id_: str, name: str, addresses: Sequence[str], *_: str
    ) -> bytes:
        return f"{id_} {name} {' '.join(addresses)}".encode()

    async def resign(self, id_: str) -> None:
        self.resigned.append(id_)


async def ask(peer: Peer | None, identities: Identities, **asked: Any) -> dict[str, str]:
    """Return the answer."""
    replies: list[dict[str, str]] = []
    work: list[Any] = []
    requests = SimpleNamespace(answer=lambda c, h, do, *more: work.append(partial(do, c, h, *more)))
    client = SimpleNamespace(certificate=peer, reply_json=lambda _, answer: replies.append(answer))
    certification = Certification(cast(Any, identities), cast(Any, requests))
    certification.handle(cast(Any, client), cast(Any, None), json.dumps(asked).encode())
    await work[0]()
    return replies[0]


async def certify(peer: Peer | None, **asked: Any) -> str:
    """Return the id, name and addresses that a certificate is for."""
    return (await ask(peer, Identities(), **{"key": KEY, **asked}))["certificate"]


async def test_everybody_stays_who_he_is() -> None:
    assert await certify(MOUNT, name="host1") == "mount-00000001 vms "
    assert await certify(NODE, addresses=["10.0.0.1"]) == "node-00000001 host1 10.0.0.1"


async def test_who_has_a_token_gets_a_name_and_an_id_of_the_same_role() -> None:
    token = MOUNT._replace(name=TOKEN)
    first, second = [await certify(token, name="vms2") for _ in range(2)]
    assert first.startswith("mount-")
    assert first.endswith(" vms2 ")
    assert len({first, second, "mount-00000001 vms2 "}) == 3


async def test_who_leaves_gives_up_his_own_certificate_and_no_other() -> None:
    identities = Identities()
    assert await ask(MOUNT, identities, revoke=True, name="host1") == {}
    assert identities.resigned == [MOUNT.id]


@pytest.mark.parametrize(
    ("peer", "asked"),
    [
        (None, {}),
        (None, {"revoke": True}),
        (MOUNT, {"addresses": ["10.0.0.1"]}),
        (NODE, {"addresses": "10.0.0.1"}),
        (NODE, {"key": "no key"}),
        (NODE, {"key": UNKNOWN_CURVE}),
        (NODE._replace(name=TOKEN), {"name": TOKEN}),
    ],
)
async def test_nobody_gets_more(peer: Peer | None, asked: dict[str, Any]) -> None:
    with pytest.raises(UsageError):
        await certify(peer, **asked)
