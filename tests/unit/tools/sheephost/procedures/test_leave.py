"""`sheepctl leave`. What it does to whole hosts is tried by tests/e2e/test_three_hosts.py."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import pytest

from fakes.machine import FakeMachine
from fakes.sheepctl_bench import CLUSTER
from fakes.snapshot_taker import KEYS
from harness.paths import REPOSITORY
from sheepfs.admin.base.session import Answers, Session
from sheepfs.admin.nodes.decommission import objections
from sheepfs.admin.nodes.host_states import Host
from sheepfs.admin.nodes.nodes import all_wishes
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup
from sheepfs.core.errors import TerminalError
from sheepfs.core.records import NodeWish
from sheepfs.core.wire import Op
from sheepfs.identity.files import KEY
from sheepfs.metadata.etcd import DeniedError
from sheepfs.metadata.etcd_identity import EtcdMember as Member
from sheepfs.metadata.work_records import WorkRecord
from sheephost.system import departure

GIB = 1 << 30


def hosts(count: int, with_metadata: int = 3) -> list[Host]:
    return [Host(f"host{n}", f"10.0.0.{n}", (n,), n <= with_metadata) for n in range(1, count + 1)]


def map_of(nodes: int, copies: int = 3) -> ClusterMap:
    """Return the map of a cluster with one group, which is on the first nodes."""
    there = {
        n: Node(n, NodeState.ACTIVE, f"10.0.0.{n}:7000", n, f"host{n}", 1.0)
        for n in range(1, nodes + 1)
    }
    group = PlacementGroup(1, tuple(range(1, min(copies, nodes) + 1)))
    return ClusterMap(1, CLUSTER, there, {copies: (group,)})


def members(count: int = 3, answering: int = 5) -> list[Member]:
    return [Member(f"host{n}", (f"10.0.0.{n}",), n <= answering) for n in range(1, count + 1)]


def statuses(nodes: int, used: int = GIB, free: int = 9 * GIB) -> Answers:
    return {n: {"used": used, "free": free, "total": 10 * GIB} for n in range(1, nodes + 1)}


def test_a_host_that_others_can_do_without_may_leave() -> None:
    four, found = hosts(4), map_of(4)
    assert objections(four[3], four, found, statuses(4), members()) == []
    runs_vms = Host("host5", "")
    assert objections(runs_vms, [*four, runs_vms], found, statuses(4), members()) == []
    # Three hosts keep two copies; two of them can do that, too.
    three = hosts(3)
    assert objections(three[0], three, map_of(3, copies=2), statuses(3), members()) == []


@pytest.mark.parametrize(
    ("count", "copies", "asked", "reason"),
    [
        (1, 1, members(1), "the last host that keeps data"),
        (3, 3, members(), "have nowhere to go: without it there are 2 nodes"),
        (4, 3, members(), "type it on host4 with --replaces 10.0.0.1"),
        (4, 3, members(4, answering=2), "of which 1 answer, and needs 2"),
        (4, 3, members(1), "it alone keeps the metadata"),
    ],
)
def test_a_host_that_others_need_stays(
    count: int, copies: int, asked: list[Member], reason: str
) -> None:
    there = hosts(count)
    found = objections(there[0], there, map_of(count, copies), statuses(count), asked)
    assert reason in "; ".join(found)


def test_data_must_have_room_elsewhere() -> None:
    four, found = hosts(4), map_of(4)
    (reason,) = objections(four[3], four, map_of(4, copies=4), statuses(4), members())
    assert "nowhere to go" in reason
    there = found.pools[3][0]
    moved = ClusterMap(1, CLUSTER, found.nodes, {3: (PlacementGroup(1, (2, 3, 4)),)})
    assert there.sync == (1, 2, 3)
    full = statuses(4, used=6 * GIB, free=2 * GIB)
    (reason,) = objections(four[3], four, moved, full, members())
    assert "its 6 GiB of data" in reason.replace(".0", "")
    assert objections(four[3], four, found, full, members()) == [], "it has no data"


# The command -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Cluster(Session):
    """Its nodes answer, and a node is out of the map as soon as its removal is wished."""

    on_revocation: Callable[[], None] | None = None

    async def cluster_map(self):
        found = await super().cluster_map()
        removed = {wish.id for wish in await all_wishes(self) if wish.removed}
        return replace(found, nodes={n: found.nodes[n] for n in found.nodes.keys() - removed})

    async def ask(self, nodes, op, question=None):
        if op is Op.CERTIFY and question == {"revoke": True}:
            self.on_revocation()
        return {node.id: statuses(4)[node.id] for node in nodes}


class Leaver(FakeMachine):
    """The fourth host of a cluster, with a mount, a service and some data."""

    def __init__(self, root):
        super().__init__(root, name="host4", address="10.0.0.4")
        self._done = []
        self.write(self.identity_dir / KEY)
        self.write(self.first_place / "data")
        self._enable("sheepfs-mount@vdis.service", "end_mounts")
        self._enable("sheepfs-upkeep.timer", "end_services")

    def _enable(self, unit, step):
        link = self.write(self.local_units / "multi-user.target.wants" / unit)

        def disable(_):
            link.unlink()
            self.record(step)

        self.answers[f"systemctl disable --now {unit}"] = disable

    def session_over(self, catalog, config):
        revoked = partial(self.record, "give_up_certificate")
        return replace(Cluster.over(catalog, config), on_revocation=revoked)

    def record(self, step):
        assert self.identity_dir.exists(), "the certificate goes last"
        self._done.append(step)

    @property
    def done(self):
        """What has happened to the host and its node, in order."""
        return self._done if self.identity_dir.exists() else [*self._done, "forget_cluster"]


@pytest.fixture
def machine(tmp_path):
    return Leaver(tmp_path / "host")


@pytest.fixture
def sheepctl(sheepctl, machine):
    def on_change(keys):
        if KEYS.wish(4) in keys:
            wish = NodeWish.decode(machine.server.keys[KEYS.wish(4)].value)
            machine.record("remove" if wish.removed else "empty")

    machine.server.members = members()
    machine.server.listen(on_change)
    sheepctl.put(KEYS.map, map_of(4).encoded)
    return sheepctl


ALL = ["end_mounts", "empty", "end_services", "remove", "give_up_certificate", "forget_cluster"]


def test_data_goes_first_and_the_certificate_last(sheepctl, machine):
    out = sheepctl.good("leave --dry-run").out
    assert "[2/6] its data moves to other hosts: to do" in out
    assert machine.done == []
    out = sheepctl.good("leave").out
    assert machine.done == ALL
    assert f"still in {machine.first_place}" in out
    assert "sheepctl host reset" in out


def test_a_failed_revocation_leaves_the_record_of_unfinished_work(sheepctl, machine):
    def refuse():
        raise TerminalError("no daemon answers")

    machine.session_over = lambda *parts: replace(Cluster.over(*parts), on_revocation=refuse)
    assert sheepctl("leave").code == 1
    record = WorkRecord.decode(machine.server.keys[f"{KEYS.work}leave/host4"].value)
    assert (record.command_line, record.failure) == ("sheepctl leave", "no daemon answers")


def test_programs_get_json(sheepctl, machine):
    told = sheepctl("leave --json").json
    assert told["left"] is True
    assert len(told["steps"]) == len(machine.done) == len(ALL)


def test_nothing_is_changed_while_somebody_needs_the_host(sheepctl, machine):
    sheepctl.put(KEYS.map, map_of(4, copies=4).encoded)
    assert "nowhere to go" in sheepctl.bad(1, "leave")
    machine.openers["/mnt/vdis"] = "vm1.raw by qemu (4711)"
    assert "vm1.raw by qemu (4711)" in sheepctl.bad(1, "leave")
    assert machine.done == []


def test_who_is_let_in_no_more_goes_on_alone(sheepctl, machine):
    def denied(_: object) -> None:
        raise DeniedError("its certificate was revoked")

    machine.open_session = denied
    assert "only local cleanup is left" in sheepctl.good("leave").err
    assert machine.done == ["end_mounts", "end_services", "forget_cluster"]


def test_a_host_that_is_in_no_cluster_cannot_leave_one(sheepctl, machine):
    (machine.identity_dir / KEY).unlink()
    assert "or it has left" in sheepctl.bad(2, "leave")


def test_the_last_host_leaves_a_cluster_that_keeps_nothing(sheepctl, machine):
    """`sheepctl cluster init` was typed here by mistake."""
    machine.address = "10.0.0.1"
    sheepctl.put(KEYS.map, map_of(1, copies=1).encoded)
    sheepctl.server.members = members(1)
    sheepctl.add_disk("vm1.raw")
    assert "the last host that keeps data" in sheepctl.bad(1, "leave")
    sheepctl.good("vdi delete vm1 --now")
    assert "it ends with this one" in sheepctl.good("leave").err
    assert machine.done == ["end_mounts", "end_services", "forget_cluster"]


def test_a_cluster_that_was_only_begun_is_taken_back(sheepctl, machine):
    machine.new_authority.mkdir()
    sheepctl.put(KEYS.map, map_of(4, copies=4).encoded)
    assert "nowhere to go" in sheepctl.bad(1, "leave"), "it is in use, though a step is missing"
    (machine.first_place / "data").unlink()
    machine.open_session = None
    assert "undoing its changes" in sheepctl.good("leave").err
    assert machine.done == ["end_mounts", "end_services", "forget_cluster"]


def test_every_unit_that_can_be_enabled_is_stopped() -> None:
    units = (REPOSITORY / "systemd").glob("sheepfs-*")
    enabled = {unit.name.replace("@", "@*") for unit in units if "[Install]" in unit.read_text()}
    assert enabled == {*departure.USERS, *departure.KEEPERS}
