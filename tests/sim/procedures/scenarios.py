"""For each procedure, at least one starting state, a command, and what holds at its end."""

from __future__ import annotations

from functools import partial

import trio

from sim.procedures.facts import facts_of
from sim.procedures.faults import Fault, Point
from sim.procedures.guest import Guest
from sim.procedures.site import HostSite
from sim.procedures.trial import Handover, Leftover, Scenario, Unrecorded
from sim.world import CLUSTER

INIT = f"cluster init --name {CLUSTER} 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb"
RESTORE = "cluster restore --drive /dev/sdb --key {site}/key"
_TWO_MEMBERS = ("etcd-two-members",)
_HOST_DOWN = ("node-down", "etcd-member-down", "groups-degraded")
NOTICED_S = 15.0
"""By then the cluster knows that a host or a daemon is gone."""


async def nothing(site: HostSite, guest: Guest) -> None:
    pass


async def hosts(site: HostSite, guest: Guest, count=3, copies=2, options="") -> str:
    """Set up hosts with one drive each, and let the guest write. Return the token."""
    token = (await site.must("host1", f"{INIT} {options}")).split()[-1]
    for number in range(2, count + 1):
        await site.must(f"host{number}", f"join {token} --drive /dev/sdb")
    await guest.begin(copies)
    await guest.wait_well(_TWO_MEMBERS)
    return token


encrypted_hosts = partial(hosts, options="--encrypt")
one_encrypted_host = partial(encrypted_hosts, count=1, copies=1)


async def encryption_turned_on(site: HostSite, guest: Guest, copies: int) -> None:
    await hosts(site, guest, copies=copies)
    await site.must("host1", "cluster security --encrypt")


async def host3_is_dead(site: HostSite, guest: Guest) -> str:
    token = await hosts(site, guest)
    await site.host("host3").switch_off()
    await trio.sleep(NOTICED_S)
    return token


async def host3_has_left(site: HostSite, guest: Guest) -> None:
    await hosts(site, guest)
    await site.must("host3", "leave")


async def host3_is_outdated(site: HostSite, guest: Guest) -> None:
    await hosts(site, guest)
    site.host("host3").systemd.outdate()


async def host3_has_lost_its_member(site: HostSite, guest: Guest) -> None:
    await hosts(site, guest)
    await site.host("host3").lose_etcd_data()


async def etcd_has_lost_its_majority(site: HostSite, guest: Guest) -> None:
    await hosts(site, guest)
    for name in "host2", "host3":
        await site.host(name).lose_etcd_data()


async def host3_is_reinstalled(site: HostSite, guest: Guest) -> str:
    token = await encrypted_hosts(site, guest)
    await site.must("host1", f"cluster key --out {site.directory}/key")
    await site.host("host3").reinstall()
    await trio.sleep(NOTICED_S)
    return token


async def all_systems_are_lost(site: HostSite, guest: Guest) -> None:
    await one_encrypted_host(site, guest)
    await site.must("host1", f"cluster key --out {site.directory}/key")
    await site.must("host1", "metadata backup")
    await guest.add_disk("later.raw")
    await site.host("host1").reinstall()


async def metadata_is_restored(site: HostSite, guest: Guest) -> None:
    await all_systems_are_lost(site, guest)
    await site.must("host1", RESTORE.format(site=site.directory))


async def a_last_copy_is_lost(site: HostSite, guest: Guest) -> None:
    """The guest's disk is on all hosts. Another disk has one copy, and a part of it on host3."""
    await hosts(site, guest, copies=3)
    await site.must("host1", "disk create single.raw 4M --copies 1")
    await guest.wait_well()
    await site.host("host3").switch_off()
    await trio.sleep(NOTICED_S)


async def installed_by_pip(site: HostSite, guest: Guest) -> None:
    await hosts(site, guest, count=1, copies=1)
    machine = site.host("host1")
    for unit in list(machine.unit_dirs[1].glob("sheepfs*")):
        unit.rename(machine.local_units / unit.name)


def is_killed_or_revoked(site: HostSite, point: Point) -> bool:
    return point.fault is Fault.KILL or "a certificate is valid for host3" not in facts_of(site)


_NO_CLUSTER = Unrecorded("The host reaches no cluster that could keep a record.")
_BEFORE_THE_CLUSTER = Unrecorded(
    "The record begins when etcd has the authority. Until then, a directory marks the work.",
    holds=lambda site, _: site.host("host1").new_authority.exists(),
)
_NOT_A_MEMBER = Unrecorded(
    "The host can write no record until it has its certificate.",
    within=("user sheepfs", "this host's certificate"),
)

SCENARIOS = {
    "init": Scenario(
        "init.init", nothing, "host1", INIT,
        gains=("host1: the node on sdb is active", "etcd checks its users"),
        unrecorded=_BEFORE_THE_CLUSTER,
    ),
    "init-encrypted": Scenario(
        "init.init", nothing, "host1", f"{INIT} --encrypt",
        gains=("sdb is encrypted, sealed, with its key file, with a node", "is required"),
        unrecorded=_BEFORE_THE_CLUSTER,
        leftover=Leftover(
            "The cluster works without the seal, and the daily upkeep tries again.",
            "drive-key-unsealed", "host upkeep",
        ),
    ),
    "join": Scenario(
        "join.join", partial(hosts, count=2), "host3", "join {token} --drive /dev/sdb",
        gains=("host3: the node on sdb is active", "etcd has host3$"),
        unrecorded=_NOT_A_MEMBER,
    ),
    "join-after-reinstall": Scenario(
        "join.join", host3_is_reinstalled, "host3", "join {token} --drive /dev/sdb",
        gains=("host3: the node on sdb is active", "sdb is encrypted, sealed, with its key file"),
        unrecorded=_NOT_A_MEMBER,
    ),
    "leave": Scenario(
        "leave.leave", hosts, "host3", "leave",
        gains=("host3: sdb is plain, with a node, released",),
        loses=("host3: the node on sdb", "etcd has host3", "valid for host3", "identity.key"),
        unrecorded=Unrecorded(
            "Without its certificate, the host could never end the record. So that goes first.",
            step="certificate is revoked",
            holds=is_killed_or_revoked,
        ),
        findings=_TWO_MEMBERS,
    ),
    "host-remove": Scenario(
        "host_remove.host_remove", host3_is_dead, "host1", "host remove host3",
        loses=("host3: the node on sdb", "etcd has host3", "valid for host3"),
        findings=_TWO_MEMBERS,
    ),
    "host-reset": Scenario(
        "host_reset.host_reset", host3_has_left, "host3", "host reset",
        loses=("host3: sdb is plain, with a node", "host3: fstab has"),
        findings=_TWO_MEMBERS,
        unrecorded=_NO_CLUSTER,
    ),
    "drive-add": Scenario(
        "drive_changes.add_drive", hosts, "host3", "drive add /dev/sdc",
        gains=("host3: the node on sdc is active",),
    ),
    "drive-add-encrypted": Scenario(
        "drive_changes.add_drive", one_encrypted_host, "host1", "drive add /dev/sdc",
        gains=("host1: the node on sdc is active", "sdc is encrypted, sealed, with its key file"),
    ),
    "drive-replace": Scenario(
        "drive_changes.replace_drive", partial(hosts, copies=1), "host3",
        "drive replace 3 /dev/sdc",
        gains=("host3: the node on sdc is active",),
        loses=("host3: the node on sdb", "host3: disk1 is on sdb"),
    ),
    "drive-remove": Scenario(
        "drive_changes.remove_drive", encrypted_hosts, "host3", "drive remove 3",
        loses=("host3: the node on sdb", "host3: disk1 is on sdb", "host3: crypttab has"),
    ),
    "drive-encrypt": Scenario(
        "drive_encrypt.encrypt_drive", partial(encryption_turned_on, copies=3), "host3",
        "drive encrypt 3",
        gains=("host3: sdb is encrypted, sealed, with its key file, with a node",),
        handover=Handover(
            "An interrupted run starts the old node again, which may not stop while it recovers.",
            "node 3 is recovering",
            ("drive encrypt 3",),
        ),
    ),
    "drive-encrypt-drained": Scenario(
        "drive_encrypt.encrypt_drive", partial(encryption_turned_on, copies=1), "host3",
        "drive encrypt 3",
        gains=("host3: sdb is encrypted, sealed, with its key file, with a node",),
    ),
    "drive-open": Scenario(
        "drive_open.open_drive", host3_is_reinstalled, "host3",
        "drive open /dev/sdb --key {site}/key",
        gains=("host3: sdb is encrypted, sealed, with its key file",),
        findings=_HOST_DOWN,
        unrecorded=_NO_CLUSTER,
    ),
    "node-remove": Scenario(
        "node_remove.remove_nodes", hosts, "host1", "node remove 3 --drain",
        loses=("host3: the node on sdb",),
    ),
    "metadata-rejoin": Scenario(
        "etcd_members.rejoin", host3_has_lost_its_member, "host3", "metadata rejoin",
        gains=("host3: etcd.service is active",),
    ),
    "metadata-recover": Scenario(
        "etcd_members.recover", etcd_has_lost_its_majority, "host1",
        "metadata recover --lost 10.0.0.2 10.0.0.3",
        loses=("etcd has host2", "etcd has host3"),
        findings=("etcd-one-member",),
        unrecorded=_NO_CLUSTER,
    ),
    "cluster-restore": Scenario(
        "restore.restore", all_systems_are_lost, "host1", RESTORE,
        gains=("host1: disk1 is on sdb", "host1: etcd.service is active"),
        findings=("restore-holds-space",),
        handover=Handover(
            "A second restore would replace a cluster that works. Only the search for later data"
            " is left, and health names its command (`adoption-due`).",
            "`sheepctl metadata adopt` finishes it",
            ("metadata adopt",),
        ),
        unrecorded=_NO_CLUSTER,
    ),
    "metadata-release": Scenario(
        "release_hold.release_hold", metadata_is_restored, "host1", "metadata release",
        loses=("the metadata is restored",),
    ),
    "cluster-recover": Scenario(
        "give_up_nodes.give_up_nodes", a_last_copy_is_lost, "host1",
        "cluster recover --accept-loss",
        findings=_HOST_DOWN,
    ),
    "identity-rotate": Scenario(
        "rotate.rotate", one_encrypted_host, "host1", "identity rotate --begin",
        gains=("the authority's rotation is at",),
        unrecorded=Unrecorded(
            "A record could outlast the rotation, and its command would then begin a second one."
            " The timers do the steps that are left, and health reports the rotation meanwhile.",
            shown_by=("authority-rotating",),
        ),
    ),
    "units": Scenario("units.install_units", installed_by_pip, "host1", "units"),
    "host-restart": Scenario(
        "restart.restart_host", host3_is_outdated, "host3", "host restart",
        loses=("etcd.service is active, and outdated", "disk1.service is active, and outdated"),
    ),
    "cluster-upgrade": Scenario("upgrade.upgrade_cluster", hosts, "host1", "cluster upgrade"),
    "host-linger": Scenario("linger.linger", hosts, "host3", "host linger"),
    "await-locks": Scenario("await_locks.await_locks", hosts, "host3", "host await-locks /mnt"),
    "upkeep": Scenario("upkeep.keep_up", encrypted_hosts, "host3", "host upkeep --renew"),
}  # fmt: skip
