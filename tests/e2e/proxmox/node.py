"""A Proxmox VE node for tests: the plugin in a Perl process, on one mount.

`SHEEPFS_PVE_LIBS=DIR:DIR` uses Proxmox's own modules from there, instead of `stand_in/`.
"""

from __future__ import annotations

import json
import os
import subprocess
import sysconfig
from pathlib import Path

from fakes.waiting import becomes_readable

HERE = Path(__file__).parent
PLUGIN = HERE.parents[2] / "tools/proxmox/SheepfsPlugin.pm"
REAL_LIBS = os.environ.get("SHEEPFS_PVE_LIBS")
STORE = "vdis"
CALL_S = 600
PATIENT = {"STATUS_S": 120, "MOUNT_S": 120, "SHOWN_S": 120, "RELEASE_S": 120, "SHEEPCTL_S": 300}
"""The plugin's timeouts, for a machine that runs other tests too."""

# Proxmox VE has both orders of the first two arguments.
_STORE_FIRST = (
    *("activate_storage", "status", "list_images", "activate_volume"),
    *("alloc_image", "create_base", "free_image"),
)


class PluginError(Exception):
    """The plugin died."""


def missing_for_plugin():
    """Say why the plugin cannot run here; empty when it can."""
    found = subprocess.run("perl -MFilesys::Df -e 1", shell=True, capture_output=True, check=False)
    return "libfilesys-df-perl is not installed" if found.returncode else ""


class Node:
    """One node, whose storage is the folder `path` of its mount.

    Attributes:
        warnings: of the last call.
    """

    def __init__(self, cluster, mount, path):
        self.mount, self.path, self.warnings = mount, path, []
        self.config = {"type": "sheepfs", "path": str(path), "content": {"images": 1, "iso": 1}}
        options = dict(zip(cluster.options[::2], cluster.options[1::2], strict=True))
        settings = {f"SHEEPFS_{name[2:].upper()}": value for name, value in options.items()}
        search = f"{sysconfig.get_path('scripts')}:/usr/sbin:/usr/bin"
        libraries = (REAL_LIBS or str(HERE / "stand_in")).split(":")
        self._perl = subprocess.Popen(
            ["perl", "-T", *(f"-I{one}" for one in libraries), HERE / "calls.pl", PLUGIN],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, **settings, "PATH": search},
        )

    def raw_call(self, method, *arguments, variables=None):
        """Return the list that a method returns."""
        print(json.dumps([method, arguments, variables or {}]), file=self._perl.stdin, flush=True)
        assert becomes_readable(self._perl.stdout, CALL_S), f"{method} hangs"
        answer = json.loads(self._perl.stdout.readline())
        self.warnings = answer["warnings"]
        assert not [text for text in self.warnings if " line " in text], "Perl warns"
        if "error" in answer:
            raise PluginError(answer["error"])
        return answer["results"]

    def call(self, method, *arguments, config=None, timeouts=PATIENT):
        """Call a method for this storage; `config` overrides its settings."""
        config = {**self.config, **(config or {})}
        first = (STORE, config) if method in _STORE_FIRST else (config, STORE)
        return self.raw_call(method, *first, *arguments, variables=timeouts)

    def alloc(self, vmid, size_kib, name=None, **how):
        return self.call("alloc_image", vmid, "raw", name, size_kib, **how)[0]

    def activate(self, volname, snapshot=None, *, guest_is):
        """Activate a volume while Proxmox VE has its guest on the node `here`, or another."""
        guests = {"PVE::Cluster::GUESTS": {volname.partition("/")[0]: {"node": guest_is}}}
        self.call("activate_volume", volname, snapshot, timeouts={**PATIENT, **guests})

    def file(self, volname, snapshot=None):
        """Activate a volume and return its path, as Proxmox VE does before it uses one."""
        # As for an incoming migration, which costs no start of sheepctl.
        self.activate(volname, snapshot, guest_is="elsewhere")
        return Path(self.raw_call("path", self.config, volname, STORE, snapshot)[0])

    def sizes(self, vmid=None, volids=None):
        """Return volume -> bytes, from a listing."""
        (found,) = self.call("list_images", vmid, volids)
        return {disk["volid"].removeprefix(f"{STORE}:"): disk["size"] for disk in found}

    def close(self):
        self._perl.kill()
        self._perl.communicate()
