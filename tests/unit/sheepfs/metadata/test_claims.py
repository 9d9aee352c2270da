"""Who may take a VDI without a lock, by what etcd and the nodes know of its last holder."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import trio

from fakes.memory_etcd import FakeServer
from sheepfs.core.errors import HeldElsewhereError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import HolderRecord, Purpose, VdiRecord
from sheepfs.metadata.claims import GIVEN_UP_S, Answer, Claims

KEYS = Keys("test")
GENERATION = 4
UNCLEAN = VdiRecord(7, 0, 3, 1, 1, 1, generation=GENERATION, clean=False)
HOLDER = HolderRecord(GENERATION, "host1:1:/mnt", "one")

HEARD = {"heard": True, "ended": False, "silent_s": 0.2}
ENDED = {"heard": False, "ended": True, "silent_s": 9.0}
SILENT = {"heard": False, "ended": False, "silent_s": 60.0}
GIVEN_UP = {"heard": False, "ended": False, "silent_s": GIVEN_UP_S + 1}


async def refusal(
    answers: list[Answer],
    holder: HolderRecord | None = HOLDER,
    purpose: Purpose = Purpose.WORK,
    client: str = "me",
    record: VdiRecord | None = None,
) -> str:
    """Return why the VDI cannot be taken; empty if it can. `record` is what it has become since."""
    server = FakeServer()
    now = UNCLEAN if record is None else record
    server.commit(Transaction([], [Put(KEYS.vdi("vm"), now.encode())]))
    if holder is not None:
        server.commit(Transaction([], [Put(KEYS.holder(UNCLEAN.id), holder.encode())]))
    claims = Claims(server.client(), KEYS)
    claims.client = client

    async def ask(question: dict[str, Any]) -> list[Answer]:
        assert question in ({"client": "one"}, {"holder": UNCLEAN.id})
        return answers

    claims.ask = ask
    try:
        await claims.check("vm", UNCLEAN, None, purpose)
    except HeldElsewhereError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("purpose", [Purpose.WORK, Purpose.RESYNC])
async def test_a_holder_keeps_its_vdi_until_it_is_known_to_have_ended(purpose: Purpose) -> None:
    assert "is in use by host1:1:/mnt" in await refusal([ENDED, HEARD], purpose=purpose)
    assert "may be in use by host1:1:/mnt" in await refusal([SILENT, GIVEN_UP], purpose=purpose)
    assert "may be in use" in await refusal([], purpose=purpose), "no node could be asked"
    assert not await refusal([SILENT, ENDED], purpose=purpose)
    assert not await refusal([GIVEN_UP, GIVEN_UP], purpose=purpose)


async def test_a_holder_that_has_just_ended_gets_time_to_reconnect(autojump_clock, nursery) -> None:
    answers = [{**ENDED, "silent_s": 0.5}]
    assert not await refusal(answers)

    async def reconnect() -> None:
        await trio.sleep(2)
        answers[0] = HEARD

    nursery.start_soon(reconnect)
    assert "is in use" in await refusal(answers)


async def test_who_wants_to_write_takes_it_in_any_case() -> None:
    assert not await refusal([HEARD], purpose=Purpose.USE)


async def test_a_vdi_that_was_let_go_though_not_in_order_is_free() -> None:
    assert not await refusal([HEARD], HolderRecord(GENERATION, "host1:1:/mnt"))


async def test_a_vdi_that_was_let_go_since_its_record_was_read_is_not_in_use() -> None:
    clean = replace(UNCLEAN, clean=True)
    assert "in use" in await refusal([{"holder": "other"}], None)
    assert not await refusal([{"holder": "other"}], None, record=clean)


async def test_a_mount_does_not_wait_for_itself() -> None:
    assert not await refusal([HEARD], client="one")


async def test_of_a_mount_of_an_older_version_only_the_nodes_know() -> None:
    for holder in (None, HolderRecord(GENERATION - 1, "host2:1:/mnt", "two")):
        assert "in use" in await refusal([{"holder": ""}, {"holder": "old"}], holder)
        assert not await refusal([{"holder": ""}, {"holder": "me"}], holder)
