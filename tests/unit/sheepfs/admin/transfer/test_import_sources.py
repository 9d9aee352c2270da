"""Import refuses a file that a VM uses, and its advice for a refused image keeps the data."""

from __future__ import annotations

import fcntl
import re
import shutil
import struct
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from uuid import UUID

import pytest
import trio

from e2e.soak import gate_cases, slow
from fakes.one_node import one_node
from sheepfs.admin.transfer import images
from sheepfs.admin.transfer.images import import_image
from sheepfs.core.errors import SheepError, StillHeldError

pytestmark = [slow, pytest.mark.skipif(not shutil.which("qemu-io"), reason="needs qemu-utils")]
MIB = 1 << 20
DISK = Random(1).randbytes(MIB) + bytes(MIB)
CHANGED = b"\2" * 65536 + DISK[65536:]
"""What the guest sees after `change`."""
HELPERS = """
to() { qemu-img convert -f raw -O "$1" "${@:3}" d.raw "$2"; }
over() { to $1 base; qemu-img create -qf $1 -b base -F $1 "${@:2}" image; }
change() { qemu-io "$@" -c 'write -q -P 2 0 64k'; }
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "d.raw").write_bytes(DISK)


def sh(recipe):
    subprocess.run(["bash", "-ec", HELPERS + recipe], check=True)


@contextmanager
def running_vm(*arguments):
    """Have QEMU's block layer keep an image open, as it does for a guest."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(["qemu-io", *arguments], **pipes) as process:
        assert process.stdout.read(8) == b"qemu-io>"
        yield


async def imported(file, **options):
    async with one_node() as access:
        await import_image(access, file, "vm", **options)
        return await access.contents("vm")


async def refusal(file, error=StillHeldError):
    async with one_node() as access:
        with pytest.raises(error) as caught:
            await import_image(access, file, "vm")
        assert access.names == []
    return str(caught.value)


# -- files in use ---------------------------------------------------------------------------

UNLOCKED = ("--image-opts", "driver=raw,file.filename=d.raw,file.locking=off")
FLAT, SPLIT = (f"to vmdk v.vmdk -o subformat=twoGbMaxExtent{kind}" for kind in ("Flat", "Sparse"))
IN_USE = {
    "raw": ("", "d.raw", ("-f", "raw", "d.raw"), "inconsistent"),
    **{
        kind: (f"to {kind} image", "image", ("image",), "inconsistent")
        for kind in ("qcow2", "qcow", "qed", "vmdk", "vdi", "vhdx", "parallels")
    },
    "vhd": ("to vpc image -o force_size", "image", ("image",), "inconsistent"),
    "flat": (FLAT, "v.vmdk", ("-f", "raw", "v-f001.vmdk"), "v-f001.vmdk: in use"),
    "sparse": (SPLIT, "v.vmdk", ("-f", "raw", "v-s001.vmdk"), "v-s001.vmdk: in use"),
    "backing": ("over qcow2", "base", ("image",), "backing file"),
    "unlocked": ("ln -s d.raw link.raw", "link.raw", UNLOCKED, "open for writing"),
}


@gate_cases("raw", "sparse", "backing", "unlocked")
@pytest.mark.parametrize("case", IN_USE)
async def test_a_file_that_a_vm_uses_is_imported_only_by_force(case):
    recipe, file, vm, cause = IN_USE[case]
    sh(recipe)
    with running_vm(*vm):
        assert cause in await refusal(file)
        assert await imported(file, force=True) == DISK
    assert await imported(file) == DISK


async def test_a_block_device_that_a_vm_uses_is_refused():
    command = ["sh", "-c", "losetup -f --show d.raw"]
    done = await trio.run_process(command, capture_stdout=True, check=False)
    if done.returncode:
        pytest.skip("needs a loop device")
    device = done.stdout.decode().strip()
    try:
        for locking, cause in (("on", "inconsistent"), ("off", "open for writing")):
            options = f"driver=host_device,filename={device},locking={locking}"
            with running_vm("--image-opts", options):
                assert cause in await refusal(device)
        assert await imported(device) == DISK
    finally:
        sh(f"losetup -d {device}")


@pytest.mark.parametrize("length", [0, 1])
async def test_an_exclusive_lock_of_another_program_is_respected(length):
    with Path("d.raw").open("r+b") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, length, 0))
        assert "in use" in await refusal("d.raw")


async def test_standard_input_is_checked_and_keeps_no_lock(monkeypatch):
    with Path("d.raw").open() as file:
        monkeypatch.setattr("sys.stdin", file)
        with running_vm("-f", "raw", "d.raw"):
            assert "in use" in await refusal("-")
        assert await imported("-") == DISK
        sh("change -f raw d.raw")


def during_import(monkeypatch, action):
    """Run an action once, when an import has read its first data."""
    store = images.import_pieces

    async def act_first(*arguments):
        monkeypatch.setattr(images, "import_pieces", store)
        await action()
        return await store(*arguments)

    monkeypatch.setattr(images, "import_pieces", act_first)


@pytest.mark.parametrize(("recipe", "file"), [("", "d.raw"), ("to qcow2 image", "image")])
async def test_an_import_keeps_vms_out_but_not_other_imports(monkeypatch, recipe, file):
    async def meanwhile():
        sh(f"change {file} 2>&1 | grep -q 'Failed to get \"write\" lock'")
        assert await imported(file) == DISK

    sh(recipe)
    during_import(monkeypatch, meanwhile)
    assert await imported(file) == DISK


async def test_a_vm_without_locks_that_starts_meanwhile_fails_the_import(monkeypatch):
    with ExitStack() as vms:

        async def start_vm():
            vms.enter_context(running_vm(*UNLOCKED))

        during_import(monkeypatch, start_vm)
        assert "open for writing" in await refusal("d.raw")


# -- advice ---------------------------------------------------------------------------------

KEY = "--object secret,id=s,file=KEYFILE"
ENCRYPTED = f"""
printf word >KEYFILE; to $kind base
qemu-img create -qf $kind -b base -F $kind {KEY} -o encrypt.format=aes,encrypt.key-secret=s image
change {KEY} --image-opts file.filename=image,encrypt.key-secret=s
"""
FOR_QEMU = {
    **{kind: f"over {kind}; change image" for kind in ("qcow2", "qcow", "qed", "vmdk")},
    "split-vmdk": "over vmdk -o subformat=twoGbMaxExtentSparse; change image",
    "chain": "over qcow2; change image; mv image b; qemu-img create -qf qed -b b -F qcow2 image",
    "data-file": "to qcow2 image -o data_file=data; change image",
    **{f"encrypted-{kind}": f"kind={kind}{ENCRYPTED}" for kind in ("qcow2", "qcow")},
}


@gate_cases("qcow2", "vmdk", "encrypted-qcow2")
@pytest.mark.parametrize("case", FOR_QEMU)
async def test_the_advised_command_gives_the_guests_bytes(case):
    sh(FOR_QEMU[case])
    (command,) = re.findall("`(.*)`", await refusal("image", SheepError))
    sh(command.replace("IMAGE", "image"))
    assert await imported("new.raw") == CHANGED


def differencing_vhd(image):
    footer = image[:512]
    footer[63], footer[64:68] = 4, bytes(4)
    footer[64:68] = struct.pack(">I", ~sum(footer) & 0xFFFFFFFF)
    image[:512] = image[-512:] = footer


def differencing_vhdx(image):
    entry = image.index(UUID("caa16737-fa36-4d43-b3b6-33f0aa44e76b").bytes_le)
    parameters = image.index(b"metadata") + struct.unpack_from("<I", image, entry + 16)[0]
    image[parameters + 4] |= 2


def differencing_vdi(image):
    image[76], image[424:440] = 4, b"\1" * 16


def vmdk_with(lines):
    def edit(image):
        text = image[512:10752].replace(b"parentCID=ffffffff", lines)
        image[512:10752] = text[:10240]

    return edit


VIRTUALBOX = b'parentCID=ffffffff\nddb.uuid.parent="%s-0000-0000-0000-000000000000"'
NOT_FOR_QEMU = {
    "vhd": ("vpc", differencing_vhd),
    "vhdx": ("vhdx", differencing_vhdx),
    "vdi": ("vdi", differencing_vdi),
    "vmdk-cid": ("vmdk", vmdk_with(b"parentCID=12345678")),
    "vmdk-spaces": ("vmdk", vmdk_with(b'parentCID=12345678\nparentFileNameHint = "base"')),
    "vmdk-virtualbox": ("vmdk", vmdk_with(VIRTUALBOX % b"00c0ffee")),
}


@pytest.mark.parametrize("case", NOT_FOR_QEMU)
async def test_qemu_is_not_advised_for_a_parent_that_it_cannot_read(case):
    kind, add_parent = NOT_FOR_QEMU[case]
    sh(f"to {kind} base; qemu-img create -qf {kind} image 2M; change image")
    image = bytearray(await trio.Path("image").read_bytes())
    add_parent(image)
    await trio.Path("image").write_bytes(image)
    assert "in the hypervisor that made it, not with qemu-img" in await refusal("image", SheepError)
    sh("touch new.raw; qemu-img convert -O raw image new.raw || true")
    assert DISK[65536:MIB] not in await trio.Path("new.raw").read_bytes()


async def test_a_vmdk_from_virtualbox_without_a_parent_is_imported():
    sh("to vmdk image")
    image = bytearray(await trio.Path("image").read_bytes())
    vmdk_with(VIRTUALBOX % b"00000000")(image)
    await trio.Path("image").write_bytes(image)
    assert await imported("image") == DISK


@pytest.mark.parametrize(("recipe", "extent"), [(FLAT, "v-f001.vmdk"), (SPLIT, "v-s001.vmdk")])
async def test_one_extent_is_refused_in_favour_of_its_descriptor(recipe, extent):
    sh(recipe)
    assert (await refusal(extent, SheepError)).endswith("give its descriptor")
    assert await imported("v.vmdk") == DISK
