"""What the states of etcd's members mean: which repair is safe, and what to advise."""

from __future__ import annotations

import shutil
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from sheepfs.admin.base.session import Where
from sheepfs.core.keys import Keys
from sheepfs.core.restore import STATUS
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheepfs.metadata.etcd_probe import State
from sheepfs.metadata.store import parse_endpoints
from sheephost.machine.machine import Machine
from sheephost.system import host_etcd
from sheephost.system.host_etcd import LOG_FILE_BYTES, hosts_in, is_set_up_by_sheepctl

_WITHOUT_MAJORITY = (
    "Start etcd's other hosts, and mend the network. If most members are lost for good,"
    f" `{STATUS}` says what to do. See {RUNBOOK}"
)


class Members(NamedTuple):
    """etcd's members as one host sees them. Pure.

    Attributes:
        states: by address.
        own: the address of this host's member.
    """

    states: Mapping[str, State]
    own: str = ""

    @property
    def others(self) -> list[str]:
        """The addresses of the other hosts."""
        return [host for host in self.states if host != self.own]

    @property
    def sources(self) -> list[str]:
        """The other hosts from which a new member could get its data."""
        return [host for host in self.others if self.states[host] is State.WORKS]

    @property
    def works_here(self) -> bool:
        """Whether this host's member has a majority, and agrees with it."""
        return self.states[self.own] is State.WORKS

    def describe(self) -> list[str]:
        """Return a line for each member."""
        return [
            f"etcd on {host}{' (this host)' if host == self.own else ''} {state.value}"
            for host, state in self.states.items()
        ]

    def why_not_rejoin(self, voters: Collection[str]) -> str:
        """Say why this host's member must not be replaced; empty if it may.

        Args:
            voters: the addresses of the voting members, as the sources know them.
        """
        if self.works_here:
            return (
                "this host's member of etcd works. Run this on the host whose member is lost. To"
                " give up a mistaken recovery instead, first run `systemctl stop etcd` here"
            )
        if not self.sources and State.DENIES in self.states.values():
            return (
                "this host's certificate is revoked. If the host was removed, erase it with"
                f" `sheepctl host reset`, and join again. If that was a mistake, see: {STATUS}"
            )
        if 2 * len(self.sources) <= len(voters):
            return f"the other members have no majority that agrees. {_WITHOUT_MAJORITY}"
        return ""

    def why_not_recover(self, *, has_data: bool) -> str:
        """Say why etcd must not continue with this host's member alone; empty if it may."""
        if self.works_here or self.sources:
            return (
                "etcd has a majority, so there is nothing to recover. To replace a lost member, run"
                " on its host: sheepctl metadata rejoin"
            )
        if not has_data:
            return (
                "this host's member of etcd has no data. Run this on a host that has it."
                f" If none has, see {RUNBOOK}"
            )
        if State.DIFFERS in self.states.values():
            return (
                "the members differ. Run `systemctl stop etcd` on all hosts. Then recover where"
                " --dry-run counts all your disks, and the fewest nodes have seen newer metadata"
            )
        if running := [host for host in self.others if self.states[host].is_running]:
            return (
                f"etcd still runs on {', '.join(running)}, and may have newer data. If no majority"
                " can come back, run `systemctl stop etcd` on all hosts, and recover where"
                " --dry-run shows the highest revision"
            )
        return ""

    def why_unconfirmed(self, lost: Collection[str]) -> str:
        """Ask the operator to name the other hosts, unless `lost` does."""
        if set(lost) == set(self.others):
            return ""
        if not self.others:
            return "etcd has no other hosts: leave --lost out"
        return (
            "from here, a lost member looks the same as one that is only stopped or cut off. Check"
            " on the other hosts that they are off for good, or have lost etcd's data. Then use:"
            f" --lost {' '.join(self.others)}"
        )


async def look_at_members(
    machine: Machine, where: Where, hosts: Sequence[str], own: str
) -> Members:
    """Probe etcd on some hosts, at the cluster's port."""
    asked = parse_endpoints(host_etcd.on_hosts(where, hosts).etcd)
    states = await machine.probe_etcd(asked, Keys(where.cluster))
    return Members(dict(zip(hosts, states, strict=True)), own)


async def explain_outage(machine: Machine, where: Where) -> list[str]:
    """Say what each member does, and what to do; nothing for an etcd that the operator set up."""
    hosts = hosts_in(where)
    if not is_set_up_by_sheepctl(where) or machine.identity is None or machine.identity.me.is_over:
        return []
    etcd = host_etcd.member_here(machine, machine.identity.directory)
    members = await look_at_members(machine, where, hosts, etcd.address if etcd else "")
    if etcd and State.DENIES in members.states.values():
        return [f"If etcd was recovered on another host while this one ran on, see: {STATUS}"]
    if {State.WORKS, State.DENIES} & set(members.states.values()):
        return []  # etcd is not down, and the error says what else is wrong.
    lines = members.describe()
    if members.states.get(members.own) is State.STOPPED and machine.is_root():
        lines.append(_why_stopped(machine, has_others=len(hosts) > 1))
    return [*lines, _WITHOUT_MAJORITY if len(hosts) > 1 else f"See {RUNBOOK}"]


def _why_stopped(machine: Machine, *, has_others: bool) -> str:
    with suppress(OSError):
        if shutil.disk_usage(machine.etcd_data.parent).free < LOG_FILE_BYTES:
            data = machine.etcd_data
            return f"The file system of {data} is full. Make room, and etcd starts by itself."
        if not (host_etcd.has_data(machine) or has_others):
            return "etcd's only member is empty. Bring the metadata back: sheepctl cluster restore"
        if not host_etcd.has_data(machine):
            return (
                "This host's member of etcd is empty. Start the other hosts, then replace this"
                " member: sheepctl metadata rejoin"
            )
    return "Run `systemctl start --no-block etcd` here. If it fails, `journalctl -u etcd` says why."
