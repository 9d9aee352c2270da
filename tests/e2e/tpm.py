"""A TPM for a guest: swtpm, with its state in a disk, as Proxmox VE runs it."""

from __future__ import annotations

import re
import shutil
import subprocess

from e2e.guest import IS_ARM
from sheepctl.quickstart.processes import wait_for

DISABLED_BY_FIRMWARE = "80010000000a00000185"
"""TPM_RC_HIERARCHY: SeaBIOS disables a TPM that answers it late, until the next boot."""
_COUNT = re.compile(r"^TPM (?:FOUND|COUNTED) (\d+)\r?\n", re.MULTILINE)


def missing_for_tpm():
    """Say why a guest can have no TPM here; empty when it can."""
    if IS_ARM:
        return "not applicable: the guest's TPM is a PC's device"
    return "" if shutil.which("swtpm") else "swtpm is not installed"


def counts(console_text):
    """Return the values that the guest has read from the non-volatile counter of its TPM."""
    return [int(count) for count in _COUNT.findall(console_text)]


class Tpm:
    """One swtpm, for one QEMU.

    Attributes:
        options: for that QEMU.
    """

    def __init__(self, state, socket):
        self.options = (
            *("-chardev", f"socket,id=tpm,path={socket}"),
            *("-tpmdev", "emulator,id=tpm,chardev=tpm", "-device", "tpm-tis,tpmdev=tpm"),
        )
        self.process = subprocess.Popen(
            [
                *("swtpm", "socket", "--tpm2", "--tpmstate", f"backend-uri=file://{state}"),
                *("--ctrl", f"type=unixio,path={socket}"),
            ]
        )
        wait_for(socket.exists, 30, "swtpm to listen")

    def end(self):
        """Kill it."""
        self.process.kill()
        self.process.wait(60)
