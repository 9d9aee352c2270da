"""`sheepctl cluster restore` does not begin while the cluster may run elsewhere."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from sheephost.procedures import restore
from sheephost.system.host_plan import HostPlan


@pytest.mark.parametrize(
    ("named", "listener", "is_refused"),
    [("old1", "old2", True), ("new1 new2", "new2", True), ("new1 new2", "old2", False)],
)
async def test_only_a_listener_at_an_abandoned_address_may_be_a_stranger(
    machine, named, listener, is_refused
):
    machine.listeners.add((listener, 2379))
    export = SimpleNamespace(site={"etcd": "https://old1:2379,https://old2:2379"}, epoch=lambda: 0)
    setup = HostPlan("test", named.split(), None, Path("/mnt/vdis"), False)
    plan = await restore._other_hosts(machine, export, setup)
    assert bool(plan.refusals) == is_refused
    assert listener in (plan.refusals or plan.warnings)[0]
