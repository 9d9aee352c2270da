"""This host's member of the cluster's etcd, secured with certificates.

Always holds:
- Debian starts etcd at installation as a cluster of one. Its data is removed only if it has no keys
  and nobody has configured it.
- The settings let etcd start without data only while `begin` or `join` runs. A member that has lost
  its data would otherwise found an empty etcd, or vote without remembering what it has agreed to.
- A new member joins as a learner, so one that fails to start never costs the quorum.
- A dead member is removed before its replacement joins: etcd still counts it, and accepts no other
  in its place. A live one stays until its own host leaves.
"""

from __future__ import annotations

import json
import re
import secrets
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from sheepfs.admin.base.session import Address, Where
from sheepfs.core.errors import TerminalError, UsageError
from sheepfs.identity.credentials import ETCD_PEER
from sheepfs.identity.files import AUTHORITY, CERTIFICATE, KEY
from sheepfs.metadata.store import parse_endpoints
from sheepfs.runtime.units import format_size
from sheephost.machine import config_files
from sheephost.machine.config_files import with_settings, without_settings
from sheephost.machine.files import sync, write
from sheephost.machine.machine import Machine

CLIENTS, PEERS = 2379, 2380
MARK = "# Written by sheepctl: this host's member of the etcd of a sheepfs cluster.\n"
READY_S = 60.0
STARTS_WITHIN_S = 30.0
"""A host that joins is listed as a learner a moment before its etcd listens."""
DROP_IN = "etcd.service.d/sheepfs.conf"
_DROP_IN_SOURCE = Path(__file__).with_name("etcd-drop-in.conf")
LOG_FILE_BYTES = 64_000_000
"""etcd allocates its log in files of this size, and one more in advance."""
_SNAPSHOT_COUNT = "1000"
"""Changes between two of etcd's snapshots; its default is 100,000. etcd 3.5.1 to 3.5.19 do not
write a learner's promotion to their database. etcd 3.6 repairs that from the last snapshot, and
does not start if two learners remain. Source: etcd-io/etcd, `SyncLearnerPromotionIfNeeded`."""


class Ports(NamedTuple):
    """Where etcd listens, on all of its hosts: for programs, and for the other members."""

    clients: int = CLIENTS
    peers: int = PEERS


DEFAULT_PORTS = Ports()


class HostEtcd:
    """The member on this host.

    Args:
        address: of this host.
        identity: directory of this host's certificate, which etcd uses, too.
        ports: a member that joins takes the port for peers from the others.
    """

    def __init__(
        self, machine: Machine, address: str, identity: Path, ports: Ports = DEFAULT_PORTS
    ) -> None:
        self._machine = machine
        self.address = address
        self._identity = identity
        self.ports = ports

    @property
    def _peer(self) -> str:
        return f"https://{_bracketed(self.address)}:{self.ports.peers}"

    def peer_entry(self) -> tuple[str, str]:
        """Return the name and the URL by which the other members know it."""
        return _name(self._machine), self._peer

    def is_running(self) -> bool:
        """Return whether it runs as a member of a sheepfs cluster's etcd."""
        return is_ours(self._machine) and _is_settled(self._machine) and self.serves([self.address])

    def serves(self, hosts: Sequence[str]) -> bool:
        """Return whether etcd on one of these hosts answers a read, which needs a majority."""
        try:
            self._etcdctl(hosts, "get", "/sheepfs/")
        except TerminalError:
            return False
        return True

    def at_former_address(self) -> HostEtcd | None:
        """Return the member configured on this host, if it has another address than this one."""
        member = member_here(self._machine, self._identity)
        return member if member and member.address != self.address else None

    def refuse_others(self) -> None:
        """Raise UsageError if etcd on this host is in use for something else."""
        if is_ours(self._machine):
            return
        text = config_files.read(self._machine.etcd_settings)
        # Debian's unit passes DAEMON_ARGS to etcd, where they would compete with our settings.
        if _names_for_etcd(text) or re.search(r"(?m)^\s*DAEMON_ARGS=[\"' ]*-", text):
            raise UsageError(
                f"{self._machine.etcd_settings} has settings: this host has an etcd for something"
                " else. If it is not needed, remove them and its data; or use another host"
            )
        if _has_keys(self._machine):
            raise UsageError(
                "the etcd on this host has keys in it: somebody uses it. If they are not needed:"
                f" systemctl stop etcd && rm -rf {self._machine.etcd_data}"
            )

    def begin(self) -> None:
        """Start it as the only member of a new etcd."""
        # etcd derives its ids from the token. With the same ids, members of a former etcd at these
        # addresses would take the new one for their own.
        self._start({}, "new", INITIAL_CLUSTER_TOKEN=secrets.token_hex(16))
        self._wait_for_answer()

    def join(self, others: Sequence[str], replaced: str = "") -> None:
        """Start it as a new member of the etcd on other hosts.

        Args:
            replaced: address of a member's host that is gone for good, or will leave later; or
                this host's own former address.
        """
        former = self.at_former_address()
        if former or not is_ours(self._machine):
            self.check_version(others)
        if former:
            # Unlike `retire`, this asks first: the others may need its vote for the removal.
            former._remove_own(others)
            set_aside(self._machine)
        for member in self.list(others)[:1]:
            self.ports = self.ports._replace(peers=urlsplit(member["peerURLs"][0]).port or PEERS)
        if former or not is_ours(self._machine):
            self.remove_dead(others, {self.address, replaced})
        elif not (has_data(self._machine) and self._own_entries(others)):
            self.retire(others)
        elif self.serves([self.address]):
            settle(self._machine)
            return
        for member in self.list(others):
            if member.get("name") == _name(self._machine) and self._peer not in member["peerURLs"]:
                raise UsageError(
                    f"another host is called {_name(self._machine)}, too, and etcd tells hosts"
                    " apart by their names: rename this one (hostnamectl set-hostname NAME), and"
                    " join again"
                )
        with suppress(TerminalError):  # Another host that joins may remove them first.
            self.remove_stopped_learners(others, STARTS_WITHIN_S)
        # etcd refuses new members for a few seconds after one has joined.
        self._wait("etcd to add this host", lambda: self._announce(others))
        there = {
            member["name"]: member["peerURLs"][0]
            for member in self.list(others)
            if member.get("name") and self._peer not in member["peerURLs"]
        }
        had_data = is_ours(self._machine) and has_data(self._machine)
        try:
            self._start(there, "existing")
        except TerminalError as error:
            error.add_note("`journalctl -u etcd` says why")
            if had_data:  # Never within `metadata rejoin`, which has set the data aside.
                error.add_note("if etcd's data here is damaged, run: sheepctl metadata rejoin")
            raise
        # A learner serves no clients until it is promoted.
        self._wait("etcd on this host to have what the others have", lambda: self._promote(others))
        self._wait_for_answer()

    def check_version(self, others: Sequence[str]) -> None:
        """Raise TerminalError if this host's etcd is too old to become a new member.

        etcd runs at the lowest minor version of its members, and admits no older one. This host's
        present member and dead ones do not count: the version rises as soon as they are removed.
        """
        versions = self._versions_of_others(others)
        if not versions:
            return
        own, lowest = _minor_version(self._machine.run("etcd", "--version")), min(versions)
        if own < lowest:
            has, needs = (f"{major}.{minor}" for major, minor in (own, lowest))
            raise TerminalError(
                f"this host has etcd {has}, but the other members run version {needs}, and etcd"
                f" admits no older member. First upgrade etcd on this host to {needs}. Debian 12"
                " has etcd 3.4, and Debian 13 has 3.5"
            )

    def _versions_of_others(self, others: Sequence[str]) -> set[tuple[int, int]]:
        """Return the versions of all members that answer, also of those not named in `others`."""
        hosts = {urlsplit(member["peerURLs"][0]).hostname or "" for member in self.list(others)}
        own = {self.address, (self.at_former_address() or self).address}
        versions = set()
        for host in sorted(hosts - own):
            with suppress(TerminalError):
                status = self._etcdctl([host], "endpoint", "status", "--write-out=json")
                versions.add(_minor_version(json.loads(status)[0]["Status"]["version"]))
        return versions

    def leave(self, others: Sequence[str]) -> None:
        """Remove this member from etcd and stop it. Raises TerminalError: the others need it."""
        self._remove_own(others)
        end(self._machine)

    def retire(self, others: Sequence[str]) -> None:
        """Remove this member from etcd and set its data aside, so that a new one can join here.

        Raises TerminalError: the others have no majority, or would not admit a new member here.
        """
        if not self.serves(others):
            raise TerminalError(
                "etcd does not work on the other hosts: see `sheepctl cluster status`"
            )
        self.check_version(others)
        stop(self._machine)
        # If this member was the leader, the others first have to elect another.
        self._wait("etcd to remove this host's member", lambda: self._remove_own(others))
        set_aside(self._machine)

    def _remove_own(self, others: Sequence[str]) -> None:
        for member in self._own_entries(others):
            self._etcdctl(others, "member", "remove", f"{member['ID']:x}")

    def _own_entries(self, others: Sequence[str]) -> Sequence[dict[str, Any]]:
        return [member for member in self.list(others) if self._peer in member["peerURLs"]]

    def start_alone(self) -> None:
        """Start it after `etcd_alone` has dropped the other voters. Raises TerminalError."""
        settle(self._machine)
        self._machine.run("systemctl", "enable", "etcd")
        self._machine.run("systemctl", "start", "etcd")
        self._wait_for_answer()
        self.remove_stopped_learners([self.address])

    def remove_stopped_learners(self, hosts: Sequence[str], patience_s: float = 0.0) -> None:
        """Remove what another host's abandoned join has left: etcd admits one learner at a time.

        Args:
            patience_s: a learner stays if it starts within this time.
        """
        stopped, until = self._stopped_learners(hosts), self._machine.clock() + patience_s
        while stopped and self._machine.clock() < until:
            self._machine.sleep(0.5)
            stopped &= self._stopped_learners(hosts)
        for learner in stopped:
            self._etcdctl(hosts, "member", "remove", f"{learner:x}")

    def _stopped_learners(self, hosts: Sequence[str]) -> set[int]:
        stopped = set()
        for member in self.list(hosts):
            if member.get("isLearner") and self._peer not in member["peerURLs"]:
                peer = urlsplit(member["peerURLs"][0])
                if not self._machine.listens(peer.hostname or "", peer.port or PEERS):
                    stopped.add(member["ID"])
        return stopped

    def list(self, hosts: Sequence[str]) -> list[dict[str, Any]]:
        """Return the members that etcd on these hosts knows, as `etcdctl -w json` prints them."""
        printed = self._etcdctl(hosts, "member", "list", "--write-out=json")
        return list(json.loads(printed)["members"])

    def _start(self, others: Mapping[str, str], state: str, **more: str) -> None:
        stop(self._machine)
        if not is_ours(self._machine):
            shutil.rmtree(self._machine.etcd_data, ignore_errors=True)
            # Before the settings say that whatever data is there is ours.
            sync(self._machine.etcd_data.parent)
        members = {**others, _name(self._machine): self._peer}
        clients = endpoints([self.address], self.ports.clients)
        files = {"TRUSTED_CA_FILE": AUTHORITY, "CERT_FILE": CERTIFICATE, "KEY_FILE": KEY}
        settings = {
            "NAME": _name(self._machine),
            "LISTEN_PEER_URLS": self._peer,
            "INITIAL_ADVERTISE_PEER_URLS": self._peer,
            "LISTEN_CLIENT_URLS": f"{clients},https://127.0.0.1:{self.ports.clients}",
            "ADVERTISE_CLIENT_URLS": clients,
            "INITIAL_CLUSTER": ",".join(f"{name}={url}" for name, url in members.items()),
            "INITIAL_CLUSTER_STATE": state,
            **more,
            "SNAPSHOT_COUNT": _SNAPSHOT_COUNT,
            "AUTO_COMPACTION_RETENTION": "1h",
            "CLIENT_CERT_AUTH": "true",
            "PEER_CLIENT_CERT_AUTH": "true",
            "PEER_CERT_ALLOWED_HOSTNAME": ETCD_PEER,
            **{name: str(self._identity / file) for name, file in files.items()},
            **{f"PEER_{name}": str(self._identity / file) for name, file in files.items()},
        }
        # The operator may have added settings, such as a larger quota.
        text = config_files.read(self._machine.etcd_settings)
        if not is_ours(self._machine):
            text = config_files.with_line(text, MARK.strip())
        text = with_settings(text, {f"ETCD_{name}": value for name, value in settings.items()})
        try:
            config_files.save(self._machine.etcd_settings, text)
            self._machine.run("systemctl", "enable", "etcd")
            self._machine.run("systemctl", "start", "etcd")
        finally:
            settle(self._machine)

    def remove_dead(self, others: Sequence[str], addresses: Collection[str]) -> None:
        """Remove the members at these addresses, unless they answer.

        Raises TerminalError: one of them is still running on this host.
        """
        for member in self.list(others):
            hosts = {urlsplit(url).hostname or "" for url in member["peerURLs"]} & set(addresses)
            # A nameless member never started. At our address it is from an earlier attempt.
            if hosts and (member.get("name") or self.address not in hosts):
                if not self._answers(host := hosts.pop()):
                    self._etcdctl(others, "member", "remove", f"{member['ID']:x}")
                elif host == self.address:
                    raise TerminalError(
                        f"etcd on this host is a member already, but {self._machine.etcd_settings}"
                        " is not what sheepctl wrote: `sheepctl leave` ends it"
                    )

    def _answers(self, host: str) -> bool:
        try:
            return bool(self.list([host]))
        except TerminalError:
            return False

    def _announce(self, others: Sequence[str]) -> None:
        """Add this member as a learner. Raises TerminalError: etcd accepts none right now."""
        if not any(self._peer in member["peerURLs"] for member in self.list(others)):
            as_what = ("--learner", f"--peer-urls={self._peer}")
            self._etcdctl(others, "member", "add", _name(self._machine), *as_what)

    def _promote(self, others: Sequence[str]) -> None:
        """Promote this member to a voter. Raises TerminalError: it is not in sync yet."""
        members = self.list(others)
        # Not only `others`: etcd's leader may be the live host that this one is going to replace.
        urls = (member["peerURLs"][0] for member in members if not member.get("isLearner"))
        voters = [urlsplit(url).hostname or "" for url in urls]
        for member in members:
            if self._peer in member["peerURLs"] and member.get("isLearner"):
                self._ask_each(voters, "member", "promote", f"{member['ID']:x}")

    def _ask_each(self, hosts: Sequence[str], *arguments: str) -> None:
        """Try each host in turn until one succeeds. Raises TerminalError: none does.

        Some requests must go straight to etcd's leader: forwarding loses the user.
        """
        for number, host in enumerate(hosts, 1):
            try:
                self._etcdctl([host], *arguments)
                return
            except TerminalError:
                if number == len(hosts):
                    raise

    def _wait_for_answer(self) -> None:
        self._wait("etcd on this host to answer", lambda: self.list([self.address]))

    def _wait(self, what: str, attempt: Callable[[], object]) -> None:
        until = self._machine.clock() + READY_S
        while True:
            try:
                attempt()
                return
            except TerminalError as error:
                if self._machine.clock() > until:
                    raise TerminalError(f"waited {READY_S:.0f} s for {what}: {error}") from error
                self._machine.sleep(0.5)

    def _etcdctl(self, hosts: Sequence[str], *arguments: str) -> str:
        where = endpoints(hosts, self.ports.clients)
        return self._machine.run(
            *("etcdctl", f"--endpoints={where}", "--command-timeout=5s"),
            *(f"--cacert={self._identity / AUTHORITY}", f"--cert={self._identity / CERTIFICATE}"),
            *(f"--key={self._identity / KEY}", *arguments),
            ETCDCTL_API="3",
        )


def has_data(machine: Machine) -> bool:
    """Return whether the member has a log and a database. A failed start makes only the latter."""
    member = machine.etcd_data / "member"
    return any(member.glob("wal/*.wal")) and (member / "snap/db").exists()


def settle(machine: Machine) -> None:
    """Keep the member from ever starting without data. The package's postinst does the same."""
    if is_ours(machine) and not _is_settled(machine):
        config_files.save(machine.etcd_settings, _settled(config_files.read(machine.etcd_settings)))


def is_ours(machine: Machine) -> bool:
    """Return whether etcd's settings are those that `begin` or `join` wrote."""
    return MARK.strip() in config_files.read(machine.etcd_settings)


def member_here(machine: Machine, identity: Path) -> HostEtcd | None:
    """Return the member configured on this host, running or not; None if there is none."""
    lines = config_files.lines(config_files.read(machine.etcd_settings)) if is_ours(machine) else []
    pairs = (line.strip().partition("=") for line in lines)
    settings = {name: value for name, _, value in pairs}
    if "ETCD_ADVERTISE_CLIENT_URLS" not in settings:
        return None
    clients, peers = (
        urlsplit(settings.get(f"ETCD_{name}_URLS", "").partition(",")[0])
        for name in ("ADVERTISE_CLIENT", "INITIAL_ADVERTISE_PEER")
    )
    ports = Ports(clients.port or CLIENTS, peers.port or PEERS)
    return HostEtcd(machine, clients.hostname or "", identity, ports)


def stop(machine: Machine) -> None:
    """Stop the member at once. Without a majority, etcd ignores a polite request for 90 seconds."""
    machine.run("systemctl", "stop", "--no-block", "etcd")
    with suppress(TerminalError):  # It has no process.
        machine.run("systemctl", "kill", "--signal=KILL", "etcd")
    machine.run("systemctl", "stop", "etcd")


def set_aside(machine: Machine) -> None:
    """Stop the member, and move its data to `place_for_former_data`. Raises TerminalError."""
    stop(machine)
    settle(machine)
    if (data := machine.etcd_data / "member").exists():
        machine.run("mv", "--no-target-directory", data, place_for_former_data(machine))
        sync(machine.etcd_data)


def end(machine: Machine) -> None:
    """Stop the member for good and delete its data, with which it could never rejoin."""
    machine.run("systemctl", "disable", "--now", "etcd")
    _remove_drop_in(machine)
    shutil.rmtree(machine.etcd_data, ignore_errors=True)
    _remove_settings(machine)
    sync(machine.etcd_data.parent, machine.etcd_settings.parent)


def endpoints(hosts: Sequence[str], port: int = CLIENTS) -> str:
    """Return the client URLs of etcd on these hosts, as in SHEEPFS_ETCD."""
    return ",".join(f"https://{_bracketed(host)}:{port}" for host in hosts)


def hosts_in(where: Where) -> list[str]:
    """Return the addresses of etcd's hosts."""
    return [endpoint.host.strip("[]") for endpoint in parse_endpoints(where.etcd)]


def on_hosts(where: Where, hosts: Sequence[str]) -> Address:
    """Return the way to the same cluster through etcd on these hosts, at the same port."""
    return Address(endpoints(hosts, parse_endpoints(where.etcd)[0].port), where.cluster)


def is_set_up_by_sheepctl(where: Where) -> bool:
    """Return whether etcd's endpoints are as `cluster init` writes them."""
    return where.etcd == on_hosts(where, hosts_in(where)).etcd


def check_room(machine: Machine) -> None:
    """Raise TerminalError unless a second member's data fits beside that of this one."""
    member_bytes = sum(file.stat().st_size for file in machine.etcd_data.glob("member/*/*"))
    needed = 2 * LOG_FILE_BYTES + member_bytes
    place = next(path for path in (machine.etcd_data, *machine.etcd_data.parents) if path.exists())
    if shutil.disk_usage(place).free < needed:
        raise TerminalError(
            f"this needs {format_size(needed)} free in {place}. Make room first: a member that"
            " has only run out of room then starts by itself"
        )


def place_for_former_data(machine: Machine) -> Path:
    """Return an unused name for a member's former data.

    It is inside etcd's directory, so that whatever erases etcd's secrets erases these too.
    """
    number = 1
    while (place := machine.etcd_data / f"former-{number}").exists():
        number += 1
    return place


def _settled(text: str) -> str:
    """Return settings with which etcd may only join, and knows nobody whom it could join."""
    changes = {"ETCD_INITIAL_CLUSTER_STATE": "existing"}
    if "ETCD_SNAPSHOT_COUNT" not in _names_for_etcd(text):
        changes["ETCD_SNAPSHOT_COUNT"] = _SNAPSHOT_COUNT
    return with_settings(without_settings(text, ["ETCD_INITIAL_CLUSTER"]), changes)


def _is_settled(machine: Machine) -> bool:
    text = config_files.read(machine.etcd_settings)
    return text == _settled(text)


def _names_for_etcd(text: str) -> set[str]:
    return {name for name in config_files.setting_names(text) if name.startswith("ETCD_")}


def _remove_settings(machine: Machine) -> None:
    """Remove the member's settings and our mark. Other lines stay, such as Debian's comments."""
    text = config_files.read(machine.etcd_settings)
    lines = config_files.lines(without_settings(text, _names_for_etcd(text)))
    left = "".join(line for line in lines if MARK.strip() not in line)
    if left or machine.etcd_settings.is_symlink():
        config_files.save(machine.etcd_settings, left)
    else:
        machine.etcd_settings.unlink(missing_ok=True)


def check_unit(machine: Machine) -> None:
    """Raise UsageError unless etcd's unit is like Debian's.

    Another would ignore our settings and start without certificates, and `refuse_others` would not
    see whose data it has.
    """
    units = machine.unit_files("etcd.service")
    if not units:
        raise UsageError("there is no etcd.service here. Debian has it in etcd-server")
    drop_ins = [path for top in machine.unit_dirs for path in top.glob("etcd.service.d/*.conf")]
    files = filter(Path.exists, (units[0], *drop_ins))
    text = re.sub("%[pN]", "etcd", "\n".join(path.read_text(errors="replace") for path in files))
    settings, data = machine.etcd_settings, machine.etcd_data
    needed = {
        "User=etcd": r"User=etcd\s*$",
        f"EnvironmentFile=-{settings}": rf"EnvironmentFile=-?{settings}\s*$",
        f"Environment=ETCD_DATA_DIR={data}": rf"Environment=.*ETCD_DATA_DIR={data}\b",
    }
    lacks = [line for line, form in needed.items() if not re.search(rf"(?m)^\s*{form}", text)]
    if lacks:
        raise UsageError(
            f"sheepctl sets up only an etcd like Debian's, and {units[0]} lacks"
            f" {', '.join(lacks)}. Nothing was changed. `systemctl edit --full etcd` edits it"
        )


def has_drop_in(machine: Machine) -> bool:
    """Return whether etcd's unit has our drop-in. A copy would hide the package's next version."""
    return bool(machine.unit_files(DROP_IN))


def add_drop_in(machine: Machine) -> None:
    """Have etcd wait for this host's address at boot. Raises TerminalError."""
    write(machine.local_units / DROP_IN, _DROP_IN_SOURCE.read_text())
    machine.run("systemctl", "daemon-reload")


def _remove_drop_in(machine: Machine) -> None:
    """Undo `add_drop_in`, unless the operator has changed the file."""
    path = machine.local_units / DROP_IN
    if config_files.read(path) == _DROP_IN_SOURCE.read_text():
        path.unlink()
        machine.run("systemctl", "daemon-reload")


def _has_keys(machine: Machine) -> bool:
    """Return whether the etcd that Debian started on this host holds anything."""
    if not (machine.etcd_data / "member").exists():
        return False
    machine.run("systemctl", "start", "etcd")
    where = f"--endpoints=http://127.0.0.1:{CLIENTS}"
    any_key = "get", "", "--prefix", "--limit=1", "--keys-only"
    return bool(machine.run("etcdctl", where, *any_key, ETCDCTL_API="3"))


def _minor_version(text: str) -> tuple[int, int]:
    """Return (3, 5) for a text whose first version is 3.5.16. Raises TerminalError."""
    found = re.search(r"(\d+)\.(\d+)\.\d+", text)
    if found is None:
        raise TerminalError(f"etcd names no version in {text.strip()!r}")
    return int(found[1]), int(found[2])


def _name(machine: Machine) -> str:
    return machine.name().partition(".")[0]


def _bracketed(address: str) -> str:
    return f"[{address}]" if ":" in address else address
