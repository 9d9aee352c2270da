"""The program etcd on one host: what it makes of its settings and its data directory."""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING

from fakes.memory_etcd import Saved
from sheepfs.runtime.host_settings import read_file
from sim.procedures.etcd import Member, Server
from sim.procedures.programs import ExitError, parse

if TYPE_CHECKING:
    from sim.procedures.host import SimMachine

_LOG, _DATABASE = "member/wal/0.wal", "member/snap/db"
_OPTIONS = """--reuid --regid --init-groups --pdeathsig --force-new-cluster --data-dir --key-file
--listen-client-urls --advertise-client-urls --listen-peer-urls --client-cert-auth --cert-file
--trusted-ca-file --snapshot-count --quota-backend-bytes"""


class HostMember:
    """The log says which member this is, or which content a forced new etcd is to have.

    Attributes:
        alone: the etcd that was launched last with --force-new-cluster.
    """

    def __init__(self, machine: SimMachine) -> None:
        self._machine, self._etcd = machine, machine.site.etcd
        self._member: Member | None = None
        self._forced: list[Saved] = []
        self.alone: Server | None = None

    @property
    def runs(self) -> bool:
        return self._member in self._etcd.roster and self._member.runs

    def start(self) -> None:
        """Raises ExitError."""
        data, settings = self._machine.etcd_data, read_file(self._machine.etcd_settings).values
        self._machine.write(data / _DATABASE, "")  # Even a start that fails makes it.
        self._member = self._identify(data, settings)
        if self._member is None:
            raise ExitError("Job for etcd.service failed because the control process exited")
        self._machine.write(data / _LOG, json.dumps({"member": self._member.id}))
        self._member.name, self._member.runs = settings["ETCD_NAME"], True
        self._etcd.count_votes()

    def stop(self) -> None:
        if self._member:
            self._member.runs = False
            self._etcd.count_votes()

    def _identify(self, data: Path, settings: dict[str, str]) -> Member | None:
        peer, roster = settings.get("ETCD_INITIAL_ADVERTISE_PEER_URLS"), self._etcd.roster
        if (data / _LOG).exists():
            log = json.loads((data / _LOG).read_text())
            if "forced" in log:
                return self._etcd.found(peer, self._forced[log["forced"]])
            return next((member for member in roster if member.id == log["member"]), None)
        if "ETCD_INITIAL_CLUSTER" not in settings:
            return None
        if settings["ETCD_INITIAL_CLUSTER_STATE"] == "new":
            return self._etcd.found(peer)
        # A member that has run before cannot come back without its data.
        return next((member for member in roster if member.peer == peer and not member.name), None)

    def launch(self, line: Sequence[str]) -> _Forced:
        """Run etcd with --force-new-cluster, on a copy of the member's data."""
        data = Path(parse(line, _OPTIONS).options["--data-dir"])
        log = json.loads((data / _LOG).read_text())
        content = self._forced[log["forced"]] if "forced" in log else self._etcd.save()
        self.alone = _Forced(data, content, self._forced)
        return self.alone


class _Forced(Server):
    """Both the server, and the `subprocess.Popen` of its process."""

    def __init__(self, data: Path, content: Saved, results: list[Saved]) -> None:
        super().__init__()
        self._data, self._results = data, results
        self._ids = count(max(content.leases, default=0) + 1_000_000)
        self._snapshots = count(len(list(data.glob("member/snap/*.snap"))))
        self.found("https://127.0.0.1:2380", content).runs = True
        self.count_votes()

    def grant(self, ttl_s: int) -> int:
        (self._data / f"member/snap/{next(self._snapshots):016x}.snap").touch()
        return super().grant(ttl_s)

    def __enter__(self) -> _Forced:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def poll(self) -> None:
        pass

    def kill(self) -> None:
        self.is_down = True
        (self._data / _LOG).write_text(json.dumps({"forced": len(self._results)}))
        self._results.append(self.save())
