"""Operations on disks that hold qcow2 or other images; qemu-img makes the images."""

from __future__ import annotations

import json
import shutil
import subprocess
from contextlib import nullcontext

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fakes.one_node import one_node
from sheepfs.admin.disks import image_disks, snapshots, vdis
from sheepfs.admin.transfer.image_copies import check_restored_file
from sheepfs.admin.transfer.images import export_image, import_image
from sheepfs.core.errors import UsageError, VdiExistsError
from sheepfs.core.image_header import read_header

MIB = 1 << 20
needs_qemu_img = pytest.mark.skipif(shutil.which("qemu-img") is None, reason="no qemu-img")
IMAGES = {
    "web.qcow2": "-f qcow2",
    "top.qcow2": "-f qcow2 -b web.qcow2 -F qcow2",
    "split.qcow2": "-f qcow2 -o data_file=data.img",
    "web.qed": "-f qed -b web.qcow2 -F qcow2",
    "web.vmdk": "-f vmdk",
    "flat.vmdk": "-f vmdk -o subformat=monolithicFlat",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    made = tmp_path_factory.mktemp("images")
    for name, options in IMAGES.items():
        create = ["qemu-img", "create", "-q", *options.split(), name, "8M"]
        subprocess.run(create, cwd=made, check=True)
    return made


@needs_qemu_img
def test_headers_are_read_as_qemu_reads_them(folder):
    for name in IMAGES:
        told = json.loads(
            subprocess.check_output(["qemu-img", "info", "--output=json", name], cwd=folder)
        )
        header = read_header((folder / name).read_bytes())
        assert header.format == told["format"]
        assert header.guest_size in (None, told["virtual-size"])
        assert header.backing_file == told.get("backing-filename", "")
        data_files = {"split.qcow2": "data.img", "flat.vmdk": "flat-flat.vmdk"}
        assert header.data_file == data_files.get(name, "")


@settings(derandomize=True, deadline=None, max_examples=30)
@given(st.sampled_from([b"QFI\xfb\0\0\0\3", b"QED\0", b"KDMV"]), st.binary(max_size=200))
def test_a_forged_header_is_read_without_an_error(magic, rest):
    assert read_header(magic + rest)


@needs_qemu_img
async def test_an_operation_is_right_for_the_guest_or_names_the_command(folder, tmp_path):
    async with one_node() as site:
        client, out = site.client, f"{tmp_path}/out"
        site.exact_names = True
        copies = {"vm.img": "web.qcow2", "erp.before": "top.qcow2", "nested.raw": "top.qcow2"}
        for name in ("web.qcow2", "top.qcow2", "split.qcow2", "web.vmdk", *copies):
            await import_image(site, str(folder / copies.get(name, name)), name, image_format="raw")
        await site.snapshot("web.qcow2", "a", {})
        more = (await vdis.get(client, "web.qcow2")).size + MIB

        def rename(old, new):
            return vdis.rename(client, old, new, checks_image=True)

        # In order: an operation, and the advice of its refusal; nothing if it succeeds.
        for operation, advice in [
            (vdis.resize(client, "web.qcow2", 16 * MIB), r"resize -f qcow2 \S+/web.qcow2 16M"),
            (vdis.resize(client, "web.qcow2", more, is_relative=True), "web.qcow2 9M"),
            (vdis.resize(client, "web.qcow2", MIB, shrink=True), r"--shrink \S+ 1M$"),
            (vdis.resize(client, "vm.img", 16 * MIB), "(?s)resize -f qcow2.*resize -f raw"),
            (vdis.resize(client, "web.vmdk", 16 * MIB), "convert -f vmdk -O raw"),
            (vdis.resize(client, "nested.raw", 16 * MIB), ""),
            (export_image(site, "web.qcow2@a", f"{out}.qcow2"), ""),
            (export_image(site, "vm.img", f"{out}.bytes"), ""),
            (export_image(site, "web.qcow2@a", f"{out}.raw"), r"-O raw \S+/web.qcow2@a "),
            (export_image(site, "vm.img", f"{out}.vmdk"), "(?s)-f qcow2 -O vmdk.*-f raw -O vmdk"),
            (export_image(site, "erp.before", f"{out}.img"), "is in web.qcow2"),
            (import_image(site, str(folder / "web.qcow2"), "new.qcow2"), "-f raw -O qcow2"),
            (snapshots.clone(client, "top.qcow2", "twin.qcow2"), ""),
            (snapshots.clone(client, "top.qcow2", "a/top.qcow2"), "would not find web.qcow2"),
            (snapshots.clone(client, "web.qcow2", "a/web.qcow2"), ""),
            (snapshots.clone(client, "top.qcow2", "a/top.qcow2"), ""),
            (snapshots.clone(client, "split.qcow2", "new.qcow2"), "same data file"),
            (snapshots.clone(client, "web.qcow2@a", "new.raw"), "convert -f qcow2 -O raw"),
            (snapshots.clone(client, "web.qcow2", "new.qcow2", size=16 * MIB), "qemu-img resize"),
            (vdis.rename_folder(client, "a", "b/c"), ""),
            (rename("top.qcow2", "d/top.qcow2"), "rebase -u"),
            (rename("web.qcow2", "web.raw"), "convert -f qcow2 -O raw"),
            (rename("vm.img", "vm.raw"), ""),
        ]:
            with pytest.raises(UsageError, match=advice) if advice else nullcontext():
                await operation
        for copy in tmp_path.iterdir():
            assert copy.read_bytes() == (folder / "web.qcow2").read_bytes()
        with pytest.raises(VdiExistsError):  # The advised command would replace that disk.
            await snapshots.clone(client, "split.qcow2", "web.qcow2")
        for source, name in ("web.qcow2", "x.qcow2"), ("erp.before", "x"), ("vm.raw", "x.raw"):
            assert await image_disks.name_for(client, await vdis.get(client, source), "x") == name


@needs_qemu_img
def test_a_restored_file_is_what_its_name_says(folder):
    image = (folder / "web.qcow2").read_bytes()
    for disk, head, file, advice in [
        ("web.qcow2", image, "out.qcow2", ""),
        ("web.qcow2", image, "out.raw", "-f qcow2 -O raw"),
        ("web.img", image, "out.img", ""),
        ("web.raw", image, "out.raw", ""),
        ("web.raw", b"", "out.qcow2", "-f raw -O qcow2"),
    ]:
        with pytest.raises(UsageError, match=advice) if advice else nullcontext():
            check_restored_file(disk, head, file)
