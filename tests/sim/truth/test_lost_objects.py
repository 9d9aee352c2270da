"""Health does not stay `ok` once a check has found that a map names a lost object."""

import pytest
import trio

from e2e.soak import in_soak
from sheepfs.admin.health import health
from sheepfs.core.geometry import is_map_object
from sim.disasters import product
from sim.truth.story import tell
from storaged.store.rewind import _void_entries


async def delete_data(store, oid):
    if not is_map_object(oid):
        store.delete(oid)


async def give_up_its_layer(store, oid):
    if is_map_object(oid):
        await _void_entries(store, oid, bool)


@in_soak
@pytest.mark.parametrize("lose", [delete_data, give_up_its_layer])
def test_a_check_tells_health_of_a_lost_object(lose):
    async def story(site, admin, file):
        await file.close()
        await trio.sleep(1)
        for store in (node._daemon._objects for node in site.nodes):
            for oid in [oid for batch in store.ids() for oid in batch]:
                await lose(store, oid)
        async with product.client() as client:
            assert (await health.get_health(client)).verdict == "ok"
            assert (await health.check_consistency(client)).findings.dangling
            await trio.sleep(5)
            assert (await health.get_health(client)).verdict == "degraded"

    problem = tell(story, watches_health=False).problem
    assert not problem, problem
