"""libvirt, reached by running `virsh`."""

from collections.abc import Mapping

import trio

from sheepfs.admin.hypervisor.qmp import MonitorError, QemuError, SilentError


async def run_virsh(
    uri: str, *words: str, given: str = "", timeout_s: float, env: Mapping[str, str]
) -> str:
    """Run a command with `given` as its standard input, and return what it prints.

    Raises:
        QemuError: it could not be done.
        MonitorError: libvirt does not answer, or there is no virsh.
    """
    try:
        with trio.fail_after(timeout_s):
            done = await trio.run_process(
                ["virsh", "--quiet", "--connect", uri, *words], stdin=given.encode(),
                capture_stdout=True, capture_stderr=True, check=False, env={**env, "LC_ALL": "C"},
            )  # fmt: skip
    except trio.TooSlowError as error:
        raise SilentError(f"{uri} does not answer within {timeout_s:g} s") from error
    except OSError as error:
        raise MonitorError(f"virsh cannot be run: {error.strerror}") from error
    if done.returncode:
        said = done.stderr.decode(errors="replace").replace("error: ", "")
        raise QemuError(" ".join(said.split()))
    return done.stdout.decode(errors="replace")
