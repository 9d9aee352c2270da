"""A real kubelet and containerd run a pod on a volume. The test stands in for the sidecars."""

from __future__ import annotations

import re
import signal
from contextlib import ExitStack
from pathlib import Path

import pytest

import sheepfs_csi
from e2e.csi.host import EXT4, MIB, Host, connect, missing_for_driver, served_here, write
from e2e.csi.kubernetes import IMAGE, NODE, Kubernetes, missing_for_kubernetes
from e2e.soak import in_soak
from sheepctl.quickstart.processes import process_start
from sheepfs_csi.identity import DRIVER

pytestmark = in_soak

MANIFEST = Path(sheepfs_csi.__file__).with_name("kubernetes.yaml")
DEFAULT = "/api/v1/namespaces/default"
VOLUME = "pvc-of-the-pod"
WRITER = """
i=0
while printf '%07d\\n' $i | /busybox dd of=/data/log bs=8 seek=$i conv=notrunc,fsync status=none; do
    echo $i >>/report/synced
    i=$((i + 1))
    /busybox sleep 0.5
done
echo $i >/report/failed
exec /busybox sleep 86400
"""


@pytest.fixture(scope="module")
def world(request, tmp_path_factory):
    if reason := missing_for_driver() or missing_for_kubernetes():
        pytest.skip(reason)
    mounted = request.getfixturevalue("shared_cluster")
    cluster, second = mounted.cluster, tmp_path_factory.mktemp("mnt")
    cluster.mount(second)
    kubernetes = Kubernetes(tmp_path_factory.mktemp("k"))
    a = Host(cluster, mounted.path, kubernetes.kubelet_dir)
    with ExitStack() as stack:
        connection = stack.enter_context(connect(cluster))
        b = stack.enter_context(
            served_here(cluster, connection, second, tmp_path_factory.mktemp("b"))
        )
        stack.callback(a.clean_up)
        stack.enter_context(kubernetes.running())
        a.start_driver()
        yield kubernetes, a, b


def apply_manifest(kubernetes):
    for document in MANIFEST.read_text().split("\n---\n"):
        version, kind = re.search(r"^apiVersion: (.*)\nkind: (.*)", document, re.M).groups()
        namespace = re.search(r"^  namespace: (.*)", document, re.M)
        path = "/api/v1" if version == "v1" else f"/apis/{version}"
        path += f"/namespaces/{namespace[1]}" if namespace else ""
        kubernetes.create(f"{path}/{kind.lower()}{'es' if kind.endswith('s') else 's'}", document)


def provision(kubernetes, host):
    """Do what the provisioner and the controller manager do for a claim."""
    volume = host.create(VOLUME, size=32 * MIB)
    size = {"storage": str(volume.capacity_bytes)}
    both = {"accessModes": ["ReadWriteOnce"], "storageClassName": "sheepfs"}
    wanted = {**both, "resources": {"requests": size}, "volumeName": VOLUME}
    claims = f"{DEFAULT}/persistentvolumeclaims"
    claim = kubernetes.create(claims, {"metadata": {"name": "data"}, "spec": wanted})["metadata"]
    spec = {**both, "capacity": size, "csi": {"driver": DRIVER, "volumeHandle": volume.volume_id}}
    spec["claimRef"] = {key: claim[key] for key in ("name", "namespace", "uid")}
    kubernetes.create("/api/v1/persistentvolumes", {"metadata": {"name": VOLUME}, "spec": spec})
    kubernetes.patch(f"{claims}/data/status", {"status": {"phase": "Bound", "capacity": size}})


def start_writer(kubernetes, report):
    container = {
        "name": "writer",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        # Kubernetes expands $(…) itself.
        "command": ["/busybox", "sh", "-c", WRITER.replace("$(", "$$(")],
        "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in ("data", "report")],
    }
    spec = {
        "nodeName": NODE,
        "hostNetwork": True,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 1,
        "containers": [container],
        "volumes": [
            {"name": "data", "persistentVolumeClaim": {"claimName": "data"}},
            {"name": "report", "hostPath": {"path": str(report)}},
        ],
    }
    kubernetes.create(f"{DEFAULT}/pods", {"metadata": {"name": "writer"}, "spec": spec})


def test_a_pod_writes_through_restarts_and_another_host_takes_over(world, tmp_path):
    kubernetes, a, b = world
    synced, failed = tmp_path / "synced", tmp_path / "failed"
    synced.touch()

    def count():
        return synced.read_text().count("\n")

    def wait_for_writes():
        before = count()
        kubernetes.wait(lambda: count() > before + 1 or failed.exists(), "the pod to write")
        assert not failed.exists()

    def registrations():
        return a.driver.log.read_text().count("kubelet has registered the driver")

    apply_manifest(kubernetes)
    kubernetes.wait(registrations, "kubelet to register the driver")
    provision(kubernetes, a)
    start_writer(kubernetes, tmp_path)
    wait_for_writes()

    before = registrations()
    a.driver.kill()
    wait_for_writes()
    a.start_driver()
    kubernetes.wait(lambda: registrations() > before, "kubelet to register the new driver")
    mount = a.cluster.mounts[a.mount]
    former = mount.pid
    a.cluster.start_mount(a.mount)
    kubernetes.wait(lambda: process_start(former) is None, "the next process of the mount")
    wait_for_writes()

    # The host freezes, and thaws when another one has its volume.
    mount.signal(signal.SIGSTOP)
    try:
        taken = b.use(VOLUME, EXT4)
    finally:
        mount.signal(signal.SIGCONT)
    write(taken / "second", b"written by b")
    kubernetes.wait(failed.exists, "the pod to get an error")
    assert (taken / "log").read_text().split()[: count()] == [f"{i:07d}" for i in range(count())]

    kubernetes.delete(f"{DEFAULT}/pods/writer")
    kubernetes.wait(lambda: not a.devices(VOLUME), "kubelet to unstage the fenced volume")
    b.release(VOLUME)
    with b.using(VOLUME, EXT4):
        assert (taken / "second").read_bytes() == b"written by b"
    a.driver.signal(signal.SIGTERM)
    kubernetes.wait(lambda: a.driver.exit_code is not None, "the driver to stop")
    assert (a.driver.exit_code, a.mounts()) == (0, [])
