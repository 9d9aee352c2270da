"""What a survey makes of the nodes' answers."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from sheepfs.api import cold_survey
from sheepfs.core.geometry import data_object
from sheepfs.net.pack_usage import ObjectUse

LAYER, PACK, MEMBERS = 0x403, 129 << 56, (1, 2, 3)


@pytest.mark.parametrize(
    ("in_doubt", "is_complete"), [((), True), ((1, 2), True), (MEMBERS, False)]
)
async def test_a_copy_in_doubt_gives_no_figures(monkeypatch, in_doubt, is_complete):
    oid, group = data_object(LAYER, 0), SimpleNamespace(sync=MEMBERS)
    good = ObjectUse(oid, 1, 0, 1024, 0, {PACK: 1024})
    unknown = ObjectUse(oid, 1, 0, 0, 0, {PACK: 0}, in_doubt=True)
    answers = {node: [unknown if node in in_doubt else good] for node in MEMBERS}
    monkeypatch.setattr(cold_survey, "ask_running", AsyncMock(return_value=answers))
    session = AsyncMock()
    session.cluster_map.return_value = SimpleNamespace(group=lambda _: group, pools={3: [group]})
    session.catalog.roots.of.return_value.layers = {LAYER}

    survey = await cold_survey.take_survey(session, SimpleNamespace(family=LAYER, id=2))
    assert survey.is_complete == is_complete
    assert survey.copies[oid][0] == (good if is_complete else unknown)
