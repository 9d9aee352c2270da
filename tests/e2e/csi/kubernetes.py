"""A real API server, kubelet and containerd, in network, mount and pid namespaces of their own.

There is no scheduler, controller manager or network plugin: the test does what they would do.
"""

from __future__ import annotations

import ctypes
import hashlib
import http.client
import io
import json
import os
import platform
import secrets
import shutil
import signal
import socket
import ssl
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from e2e.csi.host import POLL_S, WAIT_S, unmount
from e2e.mounted_cluster import run
from sheepctl.quickstart.processes import ManagedProcess, wait_for

HERE = Path(__file__).parent
CACHE = HERE.parents[2] / ".cache"
PROGRAMS = [CACHE / path for path in ("kubernetes/bin", "containerd/usr/bin", "runc/usr/sbin")]
PATH = os.pathsep.join([*map(str, PROGRAMS), os.environ["PATH"]])
NODE = "host-a"
IMAGE = "localhost/busybox:test"
BUSYBOX = Path("/bin/busybox")
CONTAINERD = f"""
version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/var/lib/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
containerd = {{ snapshotter = "native" }}
cni = {{ conf_dir = "/var/lib/cni" }}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "volumePluginDir": "/var/lib/volume-plugins",
    "resolvConf": "",
    "enableServer": False,
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "localStorageCapacityIsolation": False,
    "evictionHard": {"memory.available": "1"},
    "imageGCHighThresholdPercent": 100,
    "failSwapOn": False,
    "oomScoreAdj": 0,
    "protectKernelDefaults": True,
    "makeIPTablesUtilChains": False,
}


def missing_for_kubernetes():
    if not shutil.which("kubelet", path=str(PROGRAMS[0])):
        return (
            "no kubelet: `tools/test --all` fetches it from conda-forge, if there is a micromamba"
        )
    absent = [name for name in ("containerd", "runc") if not shutil.which(name, path=PATH)]
    return f"no {absent[0]}: `tools/test --all` fetches it" if absent else ""


def archive(files):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def image():
    """Return an image of busybox alone. By default it sleeps, so it serves as the sandbox, too."""
    layer = archive({"busybox": BUSYBOX.read_bytes()})
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", "86400"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    texts = {"manifest.json": json.dumps(manifest), "config.json": json.dumps(config)}
    return archive({"layer.tar": layer} | {name: text.encode() for name, text in texts.items()})


class Kubernetes:
    def __init__(self, directory):
        self.directory, self.kubelet_dir = directory, directory / "kubelet"
        self._token = secrets.token_hex()
        self._process = ManagedProcess("namespaces", directory, [], {"PATH": PATH})

    def _write_settings(self):
        server = {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        files = {
            "tokens.csv": f"{self._token},test,test,system:masters\n".encode(),
            "kubeconfig.json": json.dumps(kubeconfig).encode(),
            "kubelet.json": json.dumps(KUBELET).encode(),
            "containerd.toml": CONTAINERD.encode(),
            "key.pem": key,
            "image.tar": image(),
        }
        for name, content in files.items():
            (self.directory / name).write_bytes(content)

    @contextmanager
    def running(self):
        self._write_settings()
        self.kubelet_dir.mkdir()
        os.mkfifo(self.directory / "start-kubelet")
        with ExitStack() as stack:
            # The driver runs outside, and its mounts must reach kubelet.
            run("mount", "--bind", self.kubelet_dir, self.kubelet_dir)
            stack.callback(unmount, self.kubelet_dir)
            run("mount", "--make-shared", self.kubelet_dir)
            self._process.argv = [
                *("unshare", "--net", "--uts", "--ipc", "--mount", "--propagation=slave", "--pid"),
                *("--kill-child", "--mount-proc", str(HERE / "kubernetes.sh")),
                *map(str, (self.directory, self.kubelet_dir, CACHE.resolve(), HERE)),
            ]
            gate = stack.enter_context(open(self.directory / "start-kubelet", "r+b", buffering=0))
            stack.callback(self._stop)
            self._process.start()
            self.wait(self._is_ready, "the API server")
            gate.write(b"\n")
            yield self

    def _stop(self):
        if pid := self._process.pid:
            # The kernel ends all of a namespace with its first process, and then unshare exits.
            for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
                os.kill(int(child), signal.SIGKILL)
            wait_for(lambda: self._process.pid is None, WAIT_S, "Kubernetes to end")
        # Only those without processes can be removed.
        cgroups = Path("/sys/fs/cgroup")
        for top in (*cgroups.glob("k8s.io"), *cgroups.glob("*/k8s.io")):
            for path in (*top.glob("*/"), top):
                with suppress(OSError):
                    path.rmdir()

    def _is_ready(self):
        try:
            return self._request("GET", "/api/v1/namespaces/default")[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def _socket(self):
        """Return a socket of the namespace; only the thread that makes it enters there."""

        def make():
            with open(f"/proc/{self._process.pid}/ns/net") as namespace:
                if os.path.samestat(os.fstat(namespace.fileno()), os.stat("/proc/self/ns/net")):
                    raise ConnectionError("unshare has not made the namespace yet")
                assert not ctypes.CDLL(None).setns(namespace.fileno(), 0)
            return socket.create_connection(("127.0.0.1", 6443), WAIT_S)

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(make).result()

    def _request(self, method, path, body=None, kind="application/json"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with closing(http.client.HTTPConnection("127.0.0.1")) as connection:
            connection.sock = context.wrap_socket(self._socket())
            connection.request(method, path, body, headers)
            reply = connection.getresponse()
            return reply.status, reply.read()

    def get(self, path):
        """Return an object; empty if it is not there."""
        status, content = self._request("GET", path)
        return json.loads(content) if status == 200 else {}

    def _change(self, method, path, body, kind):
        status, content = self._request(method, path, body, kind)
        assert status < 300, content
        return json.loads(content)

    def create(self, path, body):
        """Create an object, given as a dict or as YAML; a field that is unknown is an error."""
        text = body if isinstance(body, str) else json.dumps(body)
        return self._change("POST", f"{path}?fieldValidation=Strict", text, "application/yaml")

    def patch(self, path, changes):
        return self._change("PATCH", path, json.dumps(changes), "application/merge-patch+json")

    def delete(self, path):
        return self._change("DELETE", path, None, "application/json")

    def wait(self, condition, what):
        """Wait without keeping a core busy; a failure shows the ends of the logs."""

        def is_met():
            if condition():
                return True
            assert self._process.pid, f"Kubernetes has ended{self._process.last_words()}"
            time.sleep(POLL_S)
            return False

        try:
            wait_for(is_met, WAIT_S, what)
        except Exception:
            for log in self.directory.glob("*.log"):
                print(f"-- {log}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")
            raise
