"""A host of Kubernetes as the driver sees it, and a client that calls as kubelet does."""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import grpc

from sheepctl.quickstart.processes import ManagedProcess, wait_for
from sheepfs_csi import backend, loop_devices, mount_table
from sheepfs_csi.messages import SERVICES, classes_of
from sheepfs_csi.server import endpoint_in, serving

WAIT_S = 300
POLL_S = 0.25
MIB = 1 << 20
FOLDER = f"kubernetes{os.getpid()}"
"""Loop devices are found by their file's name, among all of this machine."""
EXT4 = {"mount": {}, "access_mode": {"mode": 1}}
XFS = {"mount": {"fs_type": "xfs"}, "access_mode": {"mode": 1}}
BLOCK = {"block": {}, "access_mode": {"mode": 1}}
SHARED_BLOCK = {"block": {}, "access_mode": {"mode": 5}}
_MNT_DETACH = 2


def missing_for_driver():
    if os.geteuid() != 0 or not os.path.exists("/dev/loop-control"):
        return "loop devices need root and /dev/loop-control"
    absent = [name for name in ("mkfs.ext4", "mkfs.xfs") if not shutil.which(name)]
    return f"{absent[0]} is not installed" if absent else ""


def connect(cluster):
    identity = str(cluster.mount_identity) if cluster.secure else None
    return backend.connect(cluster.etcd_address, cluster.cluster, identity, FOLDER)


class Host:
    """`directory` is kubelet's."""

    def __init__(self, cluster, mount, directory):
        self.cluster, self.mount, self.directory = cluster, mount, directory
        self._volumes = set()
        line = [sys.executable, "-m", "sheepfs_csi", str(mount), "--kubelet-dir", str(directory)]
        line += ["--folder", FOLDER]
        self.driver = ManagedProcess(f"csi-{directory.name}", cluster.run, line + cluster.options)

    def start_driver(self):
        self.driver.start()
        self.driver.wait_ready(self._answers, WAIT_S)

    def _answers(self):
        with suppress(grpc.RpcError):
            return self.call_once("Probe").ready.value

    def call(self, method, **fields):
        """Repeat while the cluster is unavailable, as it may seem on an overloaded machine."""
        return self._repeat(method, fields, lambda error: False)

    def _repeat(self, method, fields, is_passing):
        replies = []

        def is_answered():
            try:
                replies.append(self.call_once(method, **fields))
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.UNAVAILABLE and not is_passing(error):
                    raise
                time.sleep(POLL_S)
            return replies

        wait_for(is_answered, WAIT_S, f"an answer to {method}")
        return replies[0]

    def call_once(self, method, **fields):
        service = next(name for name, methods in SERVICES.items() if method in methods)
        request, response = classes_of(method)
        # A channel for each call: one that has failed waits before it connects again.
        own = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        with grpc.insecure_channel(f"unix:{endpoint_in(self.directory)}", own) as channel:
            call = channel.unary_unary(
                f"/{service}/{method}", request.SerializeToString, response.FromString
            )
            return call(request(**fields), timeout=WAIT_S)

    def code(self, method, **fields):
        try:
            self.call(method, **fields)
        except grpc.RpcError as error:
            return error.code().name
        return "OK"

    def create(self, name, capability=EXT4, size=16 * MIB, **more):
        self._volumes.add(name)
        return self.call("CreateVolume", **order(name, capability, size, **more)).volume

    def staging(self, volume, capability=None):
        """Return the fields that stage a volume; without a capability, those that unstage it."""
        self._volumes.add(volume)
        path = self.directory / f"staged {volume}"
        path.mkdir(exist_ok=True)
        fields = {"volume_id": volume, "staging_target_path": str(path)}
        return fields | ({"volume_capability": capability} if capability else {})

    def target(self, volume):
        return self.directory / f"pod {volume}"

    def publishing(self, volume, capability):
        return {**self.staging(volume, capability), "target_path": str(self.target(volume))}

    def stage(self, volume, capability):
        """Repeat as kubelet does: the previous host releases a disk after its call has returned."""
        fields = self.staging(volume, capability)
        self._repeat("NodeStageVolume", fields, lambda error: "is in use by" in error.details())

    def publish(self, volume, capability):
        """Repeat as `stage` does: a volume that has failed is taken anew."""
        fields = self.publishing(volume, capability)
        self._repeat("NodePublishVolume", fields, lambda error: "is in use by" in error.details())

    def use(self, volume, capability):
        self.stage(volume, capability)
        self.call("NodePublishVolume", **self.publishing(volume, capability))
        return self.target(volume)

    def release(self, volume):
        self.call("NodeUnpublishVolume", volume_id=volume, target_path=str(self.target(volume)))
        self.call("NodeUnstageVolume", **self.staging(volume))

    @contextmanager
    def using(self, volume, capability):
        yield self.use(volume, capability)
        self.release(volume)

    def devices(self, volume):
        return loop_devices.find(self.mount, f"{FOLDER}/{volume}.raw")

    def mounts(self):
        return [each.path for each in mount_table.read() if self.directory in each.path.parents]

    def clean_up(self):
        """Remove what a failed test has left."""
        self.driver.kill()
        for path in reversed(self.mounts()):
            unmount(path)
            mount_table.remove(path)
        for volume in self._volumes:
            for device in self.devices(volume):
                device.detach()


def unmount(path):
    ctypes.CDLL(None).umount2(bytes(path), _MNT_DETACH)


@contextmanager
def served_here(cluster, connection, mount: Path, directory: Path):
    """Yield a host whose driver runs in this process, which saves the start of an interpreter."""
    host = Host(cluster, mount, directory)
    with ExitStack() as stack:
        stack.callback(host.clean_up)
        stack.enter_context(serving(connection, mount, directory))
        yield host


def order(name, capability=EXT4, size=16 * MIB, **more):
    sized = {"capacity_range": {"required_bytes": size}}
    return {"name": name, "volume_capabilities": [capability], **sized, **more}


def write(path, data):
    with open(path, "r+b" if path.exists() else "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def start_of(path, count):
    with open(path, "rb", buffering=0) as file:
        return file.read(count)
