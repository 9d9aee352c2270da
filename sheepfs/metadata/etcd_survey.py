"""Asking etcd's members about themselves: who they are, and what they are running out of.

All functions block, and are called in worker threads.
"""

from __future__ import annotations

import secrets
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

from sheepfs.metadata.etcd_errors import is_denial
from sheepfs.metadata.etcd_identity import EtcdMember, Identity
from sheepfs.metadata.etcd_member import Member, etcdrpc, grpc
from sheepfs.metadata.etcd_space import read_alarms, read_gauges
from sheepfs.metadata.etcd_watch import reason_of
from sheepfs.metadata.history import LAST_WRITE

MOMENT_S = 0.5
"""How long unresponsive members are waited for when all are asked."""


def identify(members: Sequence[Member], wait_s: float = MOMENT_S) -> dict[Member, Identity]:
    """Query the identity of all members concurrently, skipping slow ones."""

    def ask(members: Iterable[Member], send: Callable[[Any], Any]) -> dict[Member, Any]:
        """Return the members' answers; None stands for a denial."""
        answers = {}
        clients = [(member, member.client()) for member in members]
        for member, client, answer in [(m, client, send(client)) for m, client in clients]:
            try:
                answers[member] = answer.result()
            except grpc.RpcError as error:
                if error.code() == grpc.StatusCode.UNAVAILABLE:
                    # The next connection has this program's newest certificate.
                    member.forget(client)
                elif is_denial(error):
                    answers[member] = None
        return answers

    key = next((member.fencing for member in members), b"\0")
    read, listing = etcdrpc.RangeRequest(key=key), etcdrpc.MemberListRequest()
    reads = ask(members, lambda client: client.kvstub.Range.future(read, wait_s))
    latest = {member: answer.header for member, answer in reads.items() if answer is not None}
    # Only after that read is each member list sure to include all that answered it.
    lists = ask(latest, lambda client: client.clusterstub.MemberList.future(listing, wait_s))
    return {
        member: Identity(
            latest[member].cluster_id,
            latest[member].member_id,
            latest[member].revision,
            {one.ID: one.name or "one without a name" for one in answer.members} if answer else {},
        )
        for member, answer in lists.items()
    }


def are_one(found: Mapping[Member, Identity], one: Member, other: Member) -> bool:
    """Return whether two members appear to belong to the same cluster."""
    if one is other:
        return True
    if found[one].cluster != found[other].cluster:
        return False
    if found[one].member != found[other].member and found[one].members and found[other].members:
        return found[one].knows(found[other]) and found[other].knows(found[one])
    # One member under two names, two standalone Debian installs, or no lists? Probe with a lease.
    lease = secrets.randbits(62) + 1
    try:
        request = etcdrpc.LeaseGrantRequest(ID=lease, TTL=1)
        one.client().leasestub.LeaseGrant(request, MOMENT_S)
        question = etcdrpc.LeaseTimeToLiveRequest(ID=lease)
        return bool(other.client().leasestub.LeaseTimeToLive(question, MOMENT_S).TTL >= 0)
    except grpc.RpcError:
        return True


def differing(found: Mapping[Member, Identity], wait_s: float = MOMENT_S) -> list[Member]:
    """Return the members of one etcd that disagree with most others; all, if there is no majority.

    etcd compares only the positions in its members' logs. A member that once ran on its own can
    therefore follow the others for ever, with other keys and revisions.
    """
    if len(found) < 2:
        return []
    revision = max(identity.revision for identity in found.values())
    reads = {member: _start_reads(member, revision, wait_s) for member in found}
    samples = {member: sample for member in found if (sample := _sample(reads[member]))}
    # By id, because several endpoints may lead to one member.
    votes = Counter({found[member].member: sample for member, sample in samples.items()}.values())
    return [member for member, sample in samples.items() if 2 * votes[sample] <= votes.total()]


def _start_reads(member: Member, revision: int, wait_s: float) -> list[Any]:
    """Ask for two keys that depend on etcd's whole history, and return the futures.

    The reads are linearizable, so a member that is merely behind catches up before it answers.
    """
    read = member.client().kvstub.Range.future
    keys = (member.fencing, LAST_WRITE.encode())
    return [read(etcdrpc.RangeRequest(key=key, revision=revision), wait_s) for key in keys]


def _sample(reads: Iterable[Any]) -> tuple[object, ...]:
    """Return a value that is equal for all intact members; empty if the member does not tell."""
    sample: list[object] = []
    for read in reads:
        try:
            found = read.result().kvs
        except grpc.RpcError as error:
            if "future revision" in reason_of(error):
                return ("lacks the revision",)
            # A monitor may read only the first key.
            return tuple(sample) if is_denial(error) else ()
        sample.append(tuple((kv.version, kv.mod_revision, kv.value) for kv in found))
    return tuple(sample)


def survey(
    known: Sequence[Member], asked: Member, client: Any, timeout_s: float
) -> list[EtcdMember]:
    """Return all members of the etcd that `asked` belongs to. Raises grpc.RpcError."""
    began = time.monotonic()
    until = began + timeout_s
    try:
        listed = client.clusterstub.MemberList(etcdrpc.MemberListRequest(), timeout_s).members
    except grpc.RpcError as error:
        if not is_denial(error):
            raise
        # Etcd 3.5.28 lists its members for root only (etcd-io/etcd issue 21663). A program that
        # may not even read is denied here again.
        asked.reach(client, timeout_s)
        listed = None
    # Where this answer was slow, those of the others will be.
    wait_s = max(MOMENT_S, min(2 * (time.monotonic() - began), timeout_s / 4))
    identities = identify(known, wait_s)
    there = {identity.member: member for member, identity in identities.items()}
    # Alarms pass through etcd's log, so they need a quorum, which a read has just shown.
    alarms = read_alarms(client, until - time.monotonic()) if asked in identities else {}
    ids = there if listed is None else {one.ID for one in listed}
    odd = differing({m: one for m, one in identities.items() if one.member in ids}, wait_s)

    def describe(number: int, name: str, hosts: tuple[str, ...]) -> EtcdMember:
        is_there = number in there
        is_asked = is_there or any(member.host in hosts for member in known)
        found = EtcdMember(name, hosts, is_there, is_asked, alarms.get(number, ()))
        found = found._replace(differs=there.get(number) in odd)
        left_s = min(2 * wait_s, (until - time.monotonic()) / 2)
        return found._replace(**read_gauges(there[number], left_s)) if is_there else found

    if listed is None:
        numbered = {identities[m].member if m in identities else -n: m for n, m in enumerate(known)}
        return [describe(number, m.name, (m.host,)) for number, m in numbered.items()]
    return [describe(one.ID, one.name, _hosts(one.clientURLs)) for one in listed]


def _hosts(urls: Iterable[str]) -> tuple[str, ...]:
    return tuple(filter(None, (urlsplit(url).hostname for url in urls)))
