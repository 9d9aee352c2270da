"""The service is killed at random while clients go on: what they ask for is there once."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable
from typing import Any

from botocore.exceptions import ClientError, EndpointConnectionError, HTTPClientError

from e2e.ebs.conftest import Ebs
from e2e.ebs.direct_blocks import BLOCK, complete, put
from e2e.ebs.machines import CONTROLLER, Machine, eventually, instances
from e2e.soak import SOAK, in_soak

pytestmark = in_soak

ZONE = "us-east-1a"
LASTS_S = 600 if SOAK else 15
BACK_S = 60.0


class Patient:
    """A client of boto3 that asks again until the service is back; boto3 itself gives up sooner."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Any]:
        def call(**parameters: Any) -> Any:
            give_up = time.monotonic() + BACK_S
            while True:
                try:
                    return getattr(self._client, name)(**parameters)
                except ClientError as error:
                    is_away = error.response["Error"]["Code"] == "Unavailable"
                    if not is_away or time.monotonic() > give_up:
                        raise
                except (HTTPClientError, EndpointConnectionError):
                    if time.monotonic() > give_up:
                        raise
                time.sleep(0.1)

        return call


class Customer:
    """A program that makes, uses and deletes volumes and snapshots, and tries again what failed.

    Attributes:
        steps: how many things it did.
        volumes, snapshots: those that must be there.
    """

    def __init__(self, ebs: Ebs, machine: Machine, seed: int) -> None:
        self.steps = 0
        self.volumes: dict[str, bytes] = {}
        """Id -> what it begins with."""
        self.snapshots: dict[str, bytes] = {}
        self._name = f"c{seed}"
        self._machine = machine
        self._mount = ebs.mounted.path
        self._rng = random.Random(seed)
        self._ec2, self._ebs = Patient(ebs.client()), Patient(ebs.client("ebs"))

    def step(self) -> None:
        """Do one thing."""
        self.steps += 1
        actions: list[Callable[[], None]] = [self._create, self._upload]
        if self.volumes:
            actions += [self._write, self._snapshot, self._attach, self._delete]
        self._rng.choice(actions)()

    def _twice(self, make: Callable[[str], str]) -> str:
        """Make something with a token, ask for it once more, and give its id."""
        token = f"{self._name}-{self.steps}"
        made = make(token)
        assert make(token) == made
        return made

    def _volume(self) -> str:
        return self._rng.choice(list(self.volumes))

    def _create(self) -> None:
        source = self._rng.choice([None, *self.snapshots])
        wanted: dict[str, Any] = {"SnapshotId": source} if source else {"Size": 1}
        made = self._twice(
            lambda token: str(
                self._ec2.create_volume(AvailabilityZone=ZONE, ClientToken=token, **wanted)[
                    "VolumeId"
                ]
            )
        )
        self.volumes[made] = self.snapshots[source] if source else b"\0" * 8
        self._check(made)

    def _check(self, volume: str) -> None:
        with (self._mount / f"{volume}.raw").open("rb") as file:
            assert file.read(8) == self.volumes[volume]

    def _write(self) -> None:
        volume, data = self._volume(), self._rng.randbytes(8)
        with (self._mount / f"{volume}.raw").open("r+b") as file:
            file.write(data)
        self.volumes[volume] = data

    def _snapshot(self) -> None:
        volume = self._volume()
        # It has no token: after a lost answer there may be two, and both are good.
        made = self._ec2.create_snapshot(VolumeId=volume)["SnapshotId"]
        self.snapshots[made] = self.volumes[volume]

    def _upload(self) -> None:
        blocks = {index: self._rng.randbytes(8).ljust(BLOCK, b"x") for index in (0, 7, 8, 2047)}
        made = self._twice(
            lambda token: str(
                self._ebs.start_snapshot(VolumeSize=1, ClientToken=token)["SnapshotId"]
            )
        )
        for index, data in blocks.items():
            put(self._ebs, made, index, data)
        complete(self._ebs, made, blocks)
        self.snapshots[made] = blocks[0][:8]

    def _attach(self) -> None:
        volume, machine = self._volume(), self._machine.ident
        where = {"VolumeId": volume, "InstanceId": machine}
        # Both may have happened although the answer was lost; botocore asks again by itself.
        _unless("VolumeInUse", lambda: self._ec2.attach_volume(**where, Device="/dev/sdf"))
        assert volume in self._machine.disks()
        _unless("IncorrectState", lambda: self._ec2.detach_volume(**where))
        assert volume not in self._machine.disks()
        self._check(volume)

    def _delete(self) -> None:
        volume = self._volume()
        _unless("InvalidVolume.NotFound", lambda: self._ec2.delete_volume(VolumeId=volume))
        del self.volumes[volume]


def _unless(code: str, act: Callable[[], object]) -> None:
    """Do something that may have been done before, which is then refused with `code`."""
    try:
        act()
    except ClientError as error:
        if error.response["Error"]["Code"] != code:
            raise


def test_what_is_asked_for_while_the_service_is_killed_is_there_once(ebs: Ebs) -> None:
    cluster, rng = ebs.mounted.cluster, random.Random(0)
    before = {each["VolumeId"] for each in ebs.client().describe_volumes()["Volumes"]}
    machines = [Machine(cluster.monitors, f"customer{n}", *CONTROLLER) for n in range(3)]
    ends = time.monotonic() + LASTS_S
    errors: list[BaseException] = []

    def go_on(customer: Customer) -> None:
        try:
            while time.monotonic() < ends and not errors:
                customer.step()
        except BaseException as error:
            errors.append(error)
            raise

    try:
        eventually(lambda: {m.ident for m in machines} <= instances(ebs).keys(), "the machines")
        customers = [Customer(ebs, machine, seed) for seed, machine in enumerate(machines)]
        threads = [threading.Thread(target=go_on, args=(each,)) for each in customers]
        for thread in threads:
            thread.start()
        kills = 0
        while time.monotonic() < ends and not errors:
            time.sleep(rng.uniform(0.2, 8 if SOAK else 3))
            cluster.ebs.kill()
            ebs.start()
            kills += 1
        for thread in threads:
            thread.join(120)
        assert not errors
        print(f"{kills} kills, {sum(each.steps for each in customers)} steps")
        expected = {volume for each in customers for volume in each.volumes}
        listed = {each["VolumeId"] for each in ebs.client().describe_volumes()["Volumes"]}
        assert listed - before == expected
        found = ebs.client().describe_snapshots(OwnerIds=["self"])["Snapshots"]
        states = {each["SnapshotId"]: each["State"] for each in found}
        for each in customers:
            assert {states.get(snapshot) for snapshot in each.snapshots} <= {"completed"}
        cluster.sheepctl("cluster", "check", timeout_s=300)
    finally:
        for machine in machines:
            machine.end()
