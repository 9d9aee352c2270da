"""The site's etcd, its clients, and etcdctl.

The keys are in one server in memory, which answers through any running voter while most voters run.
A member's files only say which member it is. So there is one etcd at a time: founding another ends
the former, and a member never lags behind. Any user that etcd knows may do everything.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import trio

from fakes.memory_etcd import FakeEtcd, Saved
from sheepfs.core.errors import UnreachableError, UsageError
from sheepfs.core.kv import Transaction
from sheepfs.identity.credentials import describe
from sheepfs.metadata.etcd_errors import DeniedError
from sheepfs.metadata.etcd_identity import EtcdMember
from sheepfs.metadata.etcd_probe import State
from sheepfs.metadata.store import parse_endpoints
from sim.machine import HOST, SimEtcdServer
from sim.procedures.processes import Command
from sim.procedures.programs import ExitError, NotSimulatedError, parse

if TYPE_CHECKING:
    from sim.procedures.site import HostSite

VERSION = "3.5.16"
EMPTY = Saved(1, {}, {})
_OPTIONS = "--endpoints --command-timeout --cacert --cert --key --write-out --learner --peer-urls"


@dataclass(eq=False)
class Member:
    """It has no name until it has started once."""

    id: int
    peer: str
    is_learner: bool = False
    name: str = ""
    runs: bool = False

    @property
    def address(self) -> str:
        return urlsplit(self.peer).hostname


class Server(SimEtcdServer):
    """See the module.

    Attributes:
        roster: its members.
        checks_users: authentication is enabled.
    """

    def __init__(self) -> None:
        super().__init__()
        self.is_down = True
        self.roster: list[Member] = []
        self.users: set[str] = set()
        self.checks_users = False
        self._member_ids = count(0xA1)

    def found(self, peer: str, content: Saved = EMPTY) -> Member:
        """Become an etcd of one member."""
        self.restore(content)
        if content is EMPTY:
            self.users, self.checks_users = set(), False
        self.roster = [Member(next(self._member_ids), peer)]
        return self.roster[0]

    def count_votes(self) -> None:
        """Call this after each change of the members."""
        voters = [member for member in self.roster if not member.is_learner]
        if 2 * sum(member.runs for member in voters) <= len(voters):
            self.is_down = True
        elif self.is_down:
            self.elect()

    def voter_at(self, addresses: list[str]) -> Member | None:
        running = (member for member in self.roster if member.runs and not member.is_learner)
        return next((member for member in running if member.address in addresses), None)

    def admits(self, user: str) -> bool:
        return user in self.users or not self.checks_users

    def etcdctl(self, arguments: list[str]) -> str:
        words, options = parse(arguments, _OPTIONS)
        if not self.voter_at(_addresses(options["--endpoints"])):
            raise ExitError("Error: context deadline exceeded")
        if not self.admits(describe(Path(options["--cert"]).parent).id):
            raise ExitError("Error: etcdserver: permission denied")
        match words:
            case ["member", "list"]:
                return json.dumps({"members": list(map(_listed, self.roster))})
            case ["endpoint", "status"]:
                return json.dumps([{"Status": {"version": VERSION}}])
            case _ if self.is_down:
                raise ExitError("Error: context deadline exceeded")
            case ["get", _]:
                pass
            case ["member", "add", _] if "--learner" in options:
                self._add(options["--peer-urls"])
            case ["member", "promote", number]:
                if not (member := self._member(number)).runs:
                    raise ExitError(
                        "Error: can only promote a learner which is in sync with leader"
                    )
                member.is_learner = False
            case ["member", "remove", number]:
                self._remove(self._member(number))
            case _:
                raise NotSimulatedError(f"etcdctl {' '.join(words)}")
        self.count_votes()
        return ""

    def _member(self, number: str) -> Member:
        for member in self.roster:
            if member.id == int(number, 16):
                return member
        raise ExitError("Error: etcdserver: member not found")

    def _add(self, peer: str) -> None:
        if any(member.peer == peer or member.is_learner for member in self.roster):
            raise ExitError("Error: etcdserver: Peer URLs already exists, or too many learners")
        if not all(member.runs for member in self.roster):
            raise ExitError("Error: etcdserver: unhealthy cluster")
        self.roster.append(Member(next(self._member_ids), peer, is_learner=True))

    def _remove(self, member: Member) -> None:
        left = [each for each in self.roster if each is not member and not each.is_learner]
        if 2 * sum(each.runs for each in left) <= len(left):
            raise ExitError("Error: etcdserver: unhealthy cluster")
        self.roster.remove(member)
        member.runs = False


def _listed(member: Member) -> dict[str, Any]:
    found = {"ID": member.id, "name": member.name, "isLearner": member.is_learner}
    return {name: value for name, value in found.items() if value} | {"peerURLs": [member.peer]}


def _addresses(endpoints: str) -> list[str]:
    return [endpoint.host for endpoint in parse_endpoints(endpoints)]


def probe(site: HostSite, address: str) -> State:
    """Return what a probe finds at an address."""
    machine = site.machine_at(address)
    if machine is None or not machine.is_on:
        return State.SILENT
    if not machine.member.runs:
        return State.STOPPED
    return State.WORKS if site.etcd.voter_at([address]) and not site.etcd.is_down else State.WAITS


class Client(FakeEtcd):
    """Stands in for `Etcd`, in the process that makes it."""

    def __init__(self, endpoints: str, identity: Path | None = None) -> None:
        self._process = process = HOST.get()
        self._hosts = _addresses(endpoints)
        is_local = self._hosts == ["127.0.0.1"]
        super().__init__(process.machine.member.alone if is_local else process.machine.site.etcd)
        self.endpoints = endpoints
        self.identity = identity or (process.identity and process.identity.directory)
        if self.identity is None:
            raise UsageError(f"etcd at {endpoints} wants a certificate: see --identity")
        self._user = describe(self.identity).id

    async def members(self) -> list[EtcdMember]:
        await self._call()
        return [
            EtcdMember(
                member.name,
                (member.address,),
                bool(self.server.voter_at([member.address])) and member.address in self._hosts,
                member.address in self._hosts,
            )
            for member in self.server.roster
        ]

    async def administer(self, what: str, **fields: Any) -> None:
        await self._call()
        if what == "UserGrantRole":
            self.server.users.add(fields["user"])
        elif what == "UserDelete":
            self.server.users.discard(fields["name"])
        elif what == "AuthEnable":
            self.server.checks_users = True
        elif what != "UserAdd" and not what.startswith("Role"):
            raise NotSimulatedError(f"etcd's request {what}")

    async def make_room(self) -> None:
        await self._call()

    async def grant(self, ttl_s: int) -> int:
        lease = await super().grant(ttl_s)
        if isinstance(self._process, Command) and self.server is self._process.machine.site.etcd:
            self._process.leases.append(lease)
        return lease

    async def _send(self, txn: Transaction) -> int | None:
        if not isinstance(command := self._process, Command):
            return await super()._send(txn)
        keys = [change.key for change in txn.changes]
        await command.injector.before_commit(keys)
        revision = await super()._send(txn)
        if revision is not None:
            await command.injector.after_commit(keys)
        return revision

    async def _call(self) -> None:
        await trio.sleep(self._process.network.latency())
        if isinstance(self._process, Command):
            await self._process.halt_if_dead()
        if not self._process.alive or self.server.is_down or not self.server.voter_at(self._hosts):
            await trio.sleep(0.5)
            raise UnreachableError(f"etcd at {self.endpoints} does not answer")
        if not self.server.admits(self._user):
            raise DeniedError("etcdserver: permission denied")
        await super()._call()
