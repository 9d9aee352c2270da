"""The next step in a recovery of the metadata, from what one host can see. Pure.

Always holds:
- The advice has one command. If that gives anything up, it refuses or asks by itself.
- Where this host cannot see what another one has written, the advice is to look there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from sheepfs.core.doubt import ADOPT
from sheepfs.core.restore import RELEASE, STATUS
from sheepfs.core.timeline import UNKNOWN, describe
from sheepfs.metadata.etcd_identity import RUNBOOK
from sheepfs.metadata.etcd_probe import State
from sheepfs.recovery.sources import NewerCopyRecord
from sheephost.restore.etcd_states import Members

REJOIN, RESTORE = "sheepctl metadata rejoin", "sheepctl cluster restore"
STOP_ALL = "First shut all VMs down, and run on each host: systemctl stop 'sheepfs-*' etcd"
_START_ETCD = "systemctl kill -s KILL etcd; systemctl start --no-block etcd"
"""A member that has met a recovered one may hang instead of exiting."""
HERE = "this host"


class Advice(NamedTuple):
    """One command, the hosts on which to run it, and sentences that say why."""

    command: str
    hosts: Sequence[str]
    why: Sequence[str]

    def describe(self) -> list[str]:
        """Return its lines."""
        step = f"Next, on {' and '.join(self.hosts)}: {self.command}"
        return [*self.why, step] if self.command else list(self.why)


@dataclass(frozen=True)
class Outage:
    """What is known while no etcd serves this host.

    Attributes:
        has_member: this host's member has data that starts.
        is_member_outdated: a copy on this host has names or maps that the member lacks.
    """

    members: Members
    has_member: bool = False
    is_member_outdated: bool = False


def without_etcd(seen: Outage) -> Advice:
    """Advise how to get a working etcd."""
    members = seen.members
    if denying := _in_state(members, State.DENIES):
        why = (
            "That etcd has removed this host. If this was meant, run `sheepctl host reset` here.",
            "If it was recovered by mistake while this host ran on, there are two clusters.",
            f"To keep this host's, stop that etcd. Then run on the other hosts: {_START_ETCD}",
        )
        return Advice("systemctl stop etcd", denying, why)
    if differing := _in_state(members, State.DIFFERS):
        return Advice("systemctl stop etcd", differing, ["The members differ, so none is used."])
    mend = [f"First mend the hosts and the network. Where etcd still fails, run: {_START_ETCD}"]
    if seen.has_member and not seen.is_member_outdated:
        lost = " ".join(["--lost", *members.others]) if members.others else ""
        mend.append("Go on only if the other members are lost for good, and not just cut off.")
        return Advice(f"sheepctl metadata recover {lost}".strip(), [HERE], mend)
    if running := [host for host in members.others if members.states[host].is_running]:
        return Advice("sheepctl metadata status", running[:1], [*mend, "Another member has data."])
    mend.append("If another host's member has its data, run `sheepctl metadata status` there.")
    return Advice(RESTORE, [HERE], [*mend, f"Otherwise use this host's newest copy. {STOP_ALL}"])


def _in_state(members: Members, *states: State) -> list[str]:
    return [host for host, state in members.states.items() if state in states]


@dataclass(frozen=True)
class Situation:
    """What is known while an etcd serves. Hosts are given by name.

    Attributes:
        ancestors: the ids of the timelines that etcd's has come from.
        running_elsewhere: host -> the other timeline on which its nodes serve.
        diverged: host -> the other timeline whose writes its waiting or stopped drives have.
        strangers: the addresses of etcd's other hosts that may be among those removed since the
            recovery. Nothing has asked them what they have written.
        can_serve: it has at least as many hosts as have diverged, and waits for none of those.
        is_rolled_back: nodes on etcd's own timeline have seen changes that it lacks.
        is_outdated: a copy on this host has names or maps that it lacks.
        is_open: its timeline serves nothing yet.
        absent: the hosts of the nodes that do not answer.
        needs_adoption: later data has no names yet, or a disk is doubtful.
        is_held: no space is freed.
    """

    members: Members
    timeline: str = ""
    ancestors: Sequence[str] = ()
    running_elsewhere: Mapping[str, str] = field(default_factory=dict)
    diverged: Mapping[str, str] = field(default_factory=dict)
    can_serve: bool = True
    is_rolled_back: bool = False
    is_outdated: bool = False
    is_open: bool = False
    absent: Sequence[str] = ()
    newer: Sequence[NewerCopyRecord] = ()
    needs_adoption: bool = False
    is_held: bool = False
    strangers: Sequence[str] = ()


def with_etcd(seen: Situation) -> Advice:
    """Advise how to finish a recovery. What endangers data comes first."""
    if seen.is_rolled_back:
        return _after_rollback(seen)
    if seen.running_elsewhere and seen.is_open:
        why = "Nodes there know more than the recovered etcd, and tell it when they start."
        hosts = sorted(seen.running_elsewhere)
        return Advice("systemctl restart 'sheepfs-*'", hosts, [why, "Shut their VMs down first."])
    if refusing := _may_have_run_on(seen):
        there = " and ".join(refusing)
        return _look_there(refusing[0], f"Nodes on {there} run, and have removed this host.")
    if seen.running_elsewhere or seen.diverged:
        return _between_sides(seen)
    lost = _in_state(seen.members, State.STOPPED, State.WAITS, State.DIFFERS)
    up = [host for host in seen.strangers if seen.members.states[host] is not State.SILENT]
    # A lost member's host can answer for itself. Otherwise two of them would point at each other.
    if up and seen.members.own not in lost:
        there = " or ".join(up)
        return _look_there(up[0], f"A host was removed after the recovery. It may be {there}.")
    if seen.newer:
        return use_newer(seen.newer[0])
    if lost:
        why = "etcd does not work there. A reinstalled host joins with `sheepctl cluster token`."
        first = seen.members.own if seen.members.own in lost else lost[0]
        return Advice(REJOIN, [first], [why])
    return _to_finish(seen)


def _may_have_run_on(seen: Situation) -> list[str]:
    """Return the hosts that refuse to name their timeline, if etcd's may be the mistaken one."""
    is_alone = len(_in_state(seen.members, State.WORKS)) == 1
    if not (seen.ancestors and (seen.is_held or is_alone)):
        return []
    refusing = {host for host, timeline in seen.running_elsewhere.items() if timeline == UNKNOWN}
    return sorted(refusing - seen.diverged.keys())


def _look_there(host: str, finding: str) -> Advice:
    why = [
        finding,
        "If VMs went on there while etcd was recovered here, there are TWO SIDES.",
        f"In that case, rejoin or reset no host until you have chosen one: see {RUNBOOK}",
        "A host that was reinstalled joins with `sheepctl cluster token` instead.",
    ]
    return Advice(STATUS, [host], why)


def _after_rollback(seen: Situation) -> Advice:
    why = "etcd lacks changes that the nodes have seen, so they refuse it."
    if seen.is_outdated:
        return Advice(RESTORE, [HERE], [why, f"This host has a newer copy. {STOP_ALL}"])
    stop = "First shut all VMs down, and run on each host: systemctl stop 'sheepfs-*'"
    return Advice("sheepctl metadata accept", [HERE], [why, stop])


def _between_sides(seen: Situation) -> Advice:
    """Prefer the side that ran on, unless that has stopped and the recovery is finished."""
    others = {**seen.diverged, **seen.running_elsewhere}
    hosts = sorted(others)
    why = [
        f"There are TWO SIDES, and only one can be kept. etcd is on {describe(seen.timeline)}.",
        *(f"{host} has gone on with {describe(others[host])}." for host in hosts),
    ]
    ran_on = [host for host in hosts if others[host] in seen.ancestors]
    if not (seen.can_serve or (ran_on and seen.running_elsewhere)):
        why.append("etcd's side is the smaller one, or waits for them. To keep theirs, restore.")
        why.append(f"To give theirs up instead, run there: {REJOIN}")
        return Advice(RESTORE, hosts[:1], [*why, STOP_ALL])
    if not ran_on or not (seen.is_held or seen.running_elsewhere):
        why.append(f"To keep that side instead, stop sheepfs and etcd, and run there: {RESTORE}")
        return Advice(REJOIN, hosts, [*why, "To keep etcd's side, shut the VMs down over there."])
    why.append(f"The recovery lacks their writes. To give those up, run there: {REJOIN}")
    why.append("Keeping them gives up all that was written on etcd's side since the recovery.")
    working = _in_state(seen.members, State.WORKS)
    if seen.running_elsewhere and 2 * len(working) < len(seen.members.states):
        why.append(f"To keep them, stop this etcd. Then run on the other hosts: {_START_ETCD}")
        return Advice("systemctl stop etcd", working, why)
    return Advice(RESTORE, ran_on[:1], [*why, f"To keep them, restore from there. {STOP_ALL}"])


def use_newer(copy: NewerCopyRecord) -> Advice:
    """Advise a restore from a copy that the last recovery has missed."""
    why = (
        f"{copy.host} has NEWER metadata than the recovery has used.",
        f"To go on without it, run `{ADOPT}`, and then `{RELEASE}`.",
        f"To use it, restore once more, which keeps all data. {STOP_ALL}",
    )
    return Advice(f"{RESTORE} --from {copy.copy}", [copy.host], why)


def _to_finish(seen: Situation) -> Advice:
    absent = f"Nodes of {', '.join(seen.absent)} are missing. Start or join them if you can."
    if seen.is_open and seen.absent:
        why = [absent, "Go on only if their drives are lost: they may have the newest data."]
        return Advice("sheepctl metadata resume", [HERE], why)
    if seen.needs_adoption:
        return Advice(ADOPT, [HERE], ["Some disks take no writes until their data is sorted out."])
    if seen.is_held and seen.absent:
        why = [absent, "For hosts that are gone, see docs/operation/runbooks/dead-host.md."]
        return Advice("sheepctl cluster status", [HERE], why)
    if seen.is_held:
        why = ["The VMs can run. No space is freed until you confirm that nothing is missing."]
        return Advice(RELEASE, [HERE], why)
    why = ["No recovery is under way. After one, run: sheepctl cluster check --repair"]
    return Advice("", [], why)
