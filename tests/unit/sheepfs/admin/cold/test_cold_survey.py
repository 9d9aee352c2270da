"""What a survey makes of the nodes' answers."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from sheepfs.admin.cold import survey as cold_survey
from sheepfs.core.geometry import data_object
from sheepfs.net.pack_usage import ObjectUse

LAYER, PACK, MEMBERS = 0x403, 129 << 56, (1, 2, 3)
OID = data_object(LAYER, 0)
GOOD = ObjectUse(OID, 1, 0, 1024, 0, {PACK: 1024})
DAMAGED = ObjectUse(OID, 1, 0, 0, 0, {PACK: 0}, is_counted=False)
IN_DOUBT = DAMAGED._replace(in_doubt=True)


@pytest.mark.parametrize(
    ("copies", "first", "is_complete"),
    [
        ((GOOD, GOOD, GOOD), GOOD, True),
        ((DAMAGED, IN_DOUBT, GOOD), GOOD, True),
        ((DAMAGED, IN_DOUBT, IN_DOUBT), IN_DOUBT, False),
        ((DAMAGED, DAMAGED, DAMAGED), DAMAGED, True),
    ],
)
async def test_figures_come_from_a_copy_that_was_counted(monkeypatch, copies, first, is_complete):
    answers = {node: [copy] for node, copy in zip(MEMBERS, copies, strict=True)}
    monkeypatch.setattr(cold_survey, "ask_running", AsyncMock(return_value=answers))
    session, group = AsyncMock(), SimpleNamespace(sync=MEMBERS)
    session.cluster_map.return_value = SimpleNamespace(group=lambda _: group, pools={3: [group]})
    session.catalog.roots.of.return_value.layers = {LAYER}

    survey = await cold_survey.take_survey(session, SimpleNamespace(family=LAYER, id=2))
    assert (survey.copies[OID][0], survey.is_complete) == (first, is_complete)
