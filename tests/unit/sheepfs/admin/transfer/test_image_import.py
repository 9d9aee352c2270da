"""Real files of each kind, made by qemu-img and the real compressors, go in and out."""

from __future__ import annotations

import io
import os
import shutil
import struct
import subprocess
import tarfile
import zipfile
from contextlib import aclosing, asynccontextmanager, nullcontext, suppress
from pathlib import Path
from random import Random

import pytest
import trio
import trio.testing

from e2e.soak import gate_cases, slow
from fakes.one_node import one_node
from fakes.waiting import wait_until
from sheepfs.admin.transfer import archives, compression, files
from sheepfs.admin.transfer.backup import backup, restore
from sheepfs.admin.transfer.images import export_image, import_image, import_pieces, import_stream
from sheepfs.core.errors import SheepError, UsageError
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.volume.volume import Volume

PROGRAMS = ("qemu-img", "qemu-nbd", "gzip", "xz", "bzip2", "zstd", "lz4", "tar", "zip")
pytestmark = [
    slow,
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason=f"needs {PROGRAMS}"),
]
MIB = 1 << 20
DISK = b"".join(
    (
        Random(1).randbytes(100_000).ljust(4 * MIB - 5000, b"\0"),
        Random(2).randbytes(70_000).hex().encode().ljust(MIB + 5000, b"\0"),
        Random(3).randbytes(30_000).hex().encode().ljust(MIB + 512, b"\0"),
    )
)
HELPERS = """
to() { qemu-img convert -f raw -O "$1" "${@:3}" d "$2"; }
vmdk() { to vmdk v.vmdk -o subformat=$1; }
twice() { head -c 50000 d | $1; tail -c +50001 d | $1; }
descriptor() { printf '# Disk DescriptorFile\\n%s\\n#DDB\\n' "$1"; }
chunks() { split -d -a9 -b$2 $1 $1.; }
halves() {
    head -c 1M d >v-f001.vmdk; tail -c +1048577 d >v-f002.vmdk
    descriptor $'RW 2048 FLAT "v-f001.vmdk" 0\\nRW 10241 FLAT "v-f002.vmdk" 0' >v.vmdk
}
sparse_halves() {
    halves; for n in 1 2; do
        qemu-img convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse v-f00$n.vmdk h.vmdk
        mv h-s001.vmdk v-s00$n.vmdk
    done; sed -i 's/FLAT "v-f\\(.*\\) 0/SPARSE "v-s\\1/' v.vmdk
}
"""
IMAGES = {
    "d.img.gz": "gzip <d >$F",
    "d.raw.xz": "xz -0 <d >$F",
    "d.bz2": "bzip2 <d >$F",
    "d.zst": "zstd <d >$F",
    "d.lz4": "lz4 <d >$F",
    **{f"two-{c}": f"twice {c} >$F" for c in ("gzip", "xz", "bzip2", "zstd", "lz4")},
    "skippable.zst": r"(printf 'P*M\x18\1\0\0\0x'; zstd <d) >$F",
    "d.qcow": "to qcow $F",
    "d.qcow2": "to qcow2 $F",
    "qcow2.img": "to qcow2 $F -c",
    "v2.qcow2": "to qcow2 $F -o compat=0.10,cluster_size=4096",
    "zstd.qcow2": "to qcow2 $F -c -o compression_type=zstd",
    "subclusters.qcow2": "to qcow2 $F -o extended_l2=on",
    "preallocated.qcow2": "to qcow2 $F -o preallocation=metadata",
    "d.qed": "to qed $F",
    "sparse.vmdk": "to vmdk $F",
    "stream.vmdk": "to vmdk $F -o subformat=streamOptimized",
    "d.vdi": "to vdi $F",
    "static.vdi": "to vdi $F -o static=on",
    "dynamic.vhd": "to vpc $F -o force_size",
    "fixed.vhd": "to vpc $F -o force_size,subformat=fixed",
    "d.vhdx": "to vhdx $F -o block_size=1M",
    "d.hds": "to parallels $F",
    "d.qcow2.xz": "to qcow2 q; xz -0 <q >$F",
    "fixed.vhd.gz": "to vpc q -o force_size,subformat=fixed; gzip <q >$F",
    "gce.tar.gz": "cp d disk.raw; tar --format=oldgnu -Sczf $F disk.raw",
    "debian.tar.xz": "cp d disk.raw; tar --format=posix -Sc disk.raw | xz -0 >$F",
    "sparse.tar": "echo hello >README; tar -b1 -Scf $F README d",
    "d.zip": "echo hello >README; cp d d.img; zip -q $F README d.img",
    "zip64.zip": "to vdi v.vdi; zip -q -fz $F v.vdi",
    "vm.ova": "vmdk streamOptimized; echo '<a/>' >v.ovf; cp d v.iso; tar -b1 -cf $F v.*",
    "ova.zip": "vmdk streamOptimized; gzip v.vmdk; tar cf v.ova v.vmdk.gz; zip -q $F v.ova",
    "vagrant.box": "to qcow2 box.img; echo {} >metadata.json; tar czf $F ./box.img ./metadata.json",
    "flat.tgz": "vmdk monolithicFlat; tar czf $F v-flat.vmdk v.vmdk",
    "flat.zip": "vmdk monolithicFlat; mkdir a; mv v* a; zip -qr $F a",
    "halves.tgz": "halves; tar czf $F v-f002.vmdk v.vmdk v-f001.vmdk",
    "v7.box": "echo hello >README; tar -b1 --format=v7 -c README d | gzip >$F",
    "signature.tgz": "cp d KDMV.img; tar czf $F KDMV.img",
    "unnamed.tgz": "echo hello >README; gzip -k d; tar czf $F README d.gz",
    "chunks.ova": "vmdk streamOptimized; chunks v.vmdk 100000; tar -b1 -cf $F v.vmdk.0*",
    "chunks.tgz": "cp d v.img; chunks v.img 6M; echo a >v.mf; tar czf $F v.img.0* v.mf",
    "esxi.tgz": "vmdk monolithicFlat; head -c 64K d >v-ctk.vmdk; sed -i "
    r"""'s/ FLAT \(.*\) 0/ VMFS \1/; s/$/\r/' v.vmdk; tar czf $F v*""",
    "halves.tar": "sparse_halves; tar -b1 -cf $F v.vmdk v-s*",
}  # fmt: skip
PADDING = {"stream.vmdk": 65536, "preallocated.qcow2": 65536, "qcow2.img": 512, "zstd.qcow2": 512}
PADDING["d.vhdx"] = MIB
"""Bytes at the end of a file that nothing depends on."""


@pytest.fixture
def make(tmp_path):
    """Run a recipe in a folder that has the disk as the sparse file `d`; return `$F`."""
    with (tmp_path / "d").open("wb") as file:
        for offset in range(0, len(DISK), 4096):
            if (block := DISK[offset : offset + 4096]) != bytes(len(block)):
                os.pwrite(file.fileno(), block, offset)
        file.truncate(len(DISK))

    def run(file, recipe):
        env = {**os.environ, "F": file}
        subprocess.run(["bash", "-ec", HELPERS + recipe], cwd=tmp_path, env=env, check=True)
        return tmp_path / file

    return run


async def from_file(access, path, **options):
    return await import_image(access, str(path), "vm", **options)


async def from_stream(access, path, **options):
    stream = io.BytesIO(path.read_bytes())

    async def receive():
        return stream.read(300_001)

    return await import_stream(access, receive, path.name, "vm", **options)


both_ways = pytest.mark.parametrize("how", [from_file, from_stream])


async def imported(how, path, site=None, **options):
    async with nullcontext(site) if site else one_node() as access:
        await how(access, path, **options)
        assert access.names == ["vm.raw"]
        contents = await access.contents("vm")
        await access.delete("vm")
        return contents


def open_files():
    """List all but the directories of ended nodes, which the garbage collector closes."""
    with os.scandir("/proc/self/fd") as entries:
        paths = [os.path.realpath(each) for each in entries]
    return [path for path in paths if not path.endswith("/n1 (deleted)")]


@asynccontextmanager
async def without_leaks():
    before = open_files()
    async with one_node() as site:
        yield site
    # The whole process is counted, and a thread that is still ending may have files open.
    with suppress(trio.TooSlowError):
        await wait_until(lambda: len(open_files()) <= len(before))
    assert len(after := open_files()) <= len(before), set(after) - set(before)


async def refusal(how, path, site=None, **options):
    async with nullcontext(site) if site else without_leaks() as access:
        with pytest.raises(SheepError) as caught:
            await how(access, path, **options)
        assert access.names == []
    text = str(caught.value).removeprefix(f"{path.parent}/")
    assert text.isprintable()
    assert text.startswith(f"{path.name}: ")
    assert len(text) < 200
    return text


@gate_cases("d.qcow2.xz", "vm.ova")
@pytest.mark.parametrize("file", IMAGES)
async def test_an_image_is_imported_whole_or_not_at_all(make, file):
    path = make(file, IMAGES[file])
    size = path.stat().st_size
    padding = PADDING.get(file, 512 if file.endswith((".tar", ".ova")) else 0)
    async with without_leaks() as site:
        for how in (from_file, from_stream):
            assert await imported(how, path, site) == DISK
        for length in (size - padding - 1, size * 3 // 4 & ~511, size // 3, 600):
            os.truncate(path, length)
            for how in (from_file, from_stream):
                assert "truncated" in await refusal(how, path, site), length


@pytest.mark.parametrize(
    "recipe",
    [
        *(f"vmdk {kind}" for kind in ("monolithicFlat", "twoGbMaxExtentFlat")),
        *("vmdk twoGbMaxExtentSparse", "halves", "sparse_halves"),
    ],
)
async def test_a_descriptor_finds_its_extents_beside_it(make, tmp_path, recipe):
    path = make("v.vmdk", recipe)
    assert await imported(from_file, path) == DISK
    assert "without its extents" in await refusal(from_stream, path)
    extent = max(tmp_path.glob("v-*"))
    os.truncate(extent, extent.stat().st_size - 512)
    assert f"{extent.name}: truncated" in await refusal(from_file, path)
    extent.unlink()
    assert "No such file" in await refusal(from_file, path)
    extent.symlink_to("d")
    assert "not a link" in await refusal(from_file, path)


SECRET = "--object secret,id=s,data=x -o encrypt.format=aes,encrypt.key-secret=s"
OVF = """<?xml version="1.0"?>
<!-- Generated by a hypervisor -->
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1"><References>
<File ovf:href="a&amp;b.vmdk" ovf:id="f1"/><File ovf:id="f2" ovf:href="c.vmdk"/>
<File ovf:href="boot.iso" ovf:id="f3"/></References>
<DiskSection><Disk ovf:fileRef="f1"/><Disk ovf:fileRef="f2"/></DiskSection></Envelope>"""
REFUSED = {
    "vm.ovf": (f"echo '{OVF}' >$F", "Import each of its disks instead: a&b.vmdk, c.vmdk"),
    "error.img": ("echo '<?xml version=1?><Error>403</Error>' >$F", "an XML document"),
    "empty.img": (": >$F", "empty"),
    "empty.raw": (": >$F", "empty"),
    "empty.gz": ("gzip </dev/null >$F", "empty"),
    "empty.qcow2": ("qemu-img create -qf qcow2 $F 0", "empty"),
    "page.qcow2": ("echo '<!DOCTYPE html><title>404</title>' >$F", "an HTML page"),
    "page.img": ("echo 404: Not Found >$F", "this is text"),
    "log.img": ("seq 100000 >$F", "this is text"),
    "powershell.img": ("seq 1000 | iconv -t UTF-16 >$F", "UTF-16 text"),
    "a.img": (r"printf '7z\xbc\xaf\x27\x1c' | cat - d >$F", "a 7z archive"),
    "misnamed.qcow2": ("cp d $F", "not readable as qcow2"),
    "backup.gz": ("printf SHEEPBAK | cat - d | gzip >$F", "sheepctl vdi restore"),
    "secret.qcow2": (f"qemu-img create -qf qcow2 {SECRET} $F 1M", "encrypted"),
    "secret.zip": ("cp d d.img; zip -qP x $F d.img", "encrypted"),
    **{
        f"overlay.{kind}": (f"qemu-img create -qf {kind} -b d -F raw $F", "another file, d:")
        for kind in ("qcow", "qcow2", "qed")
    },
    "overlay.vmdk": ("to vmdk b; qemu-img create -qf vmdk -b b -F vmdk $F", "another file, b:"),
    "escape.qcow2": (r"qemu-img create -qf qcow2 -ub $'\e[2J' -F raw $F 1M", r"\x1b[2J"),
    "data.qcow2": ("qemu-img create -qf qcow2 -o data_file=e $F 1M", "another file"),
    "v-s001.vmdk": ("vmdk twoGbMaxExtentSparse", "give its descriptor"),
    "path.tar": ("descriptor 'RW 1 FLAT \"../d\" 0' >v.vmdk; tar cf $F v.*", "another directory"),
    "link.tar": ("ln -s d disk.raw; tar cf $F disk.raw", "no regular file"),
    "link.zip": ("ln -s d disk.raw; zip -qy $F disk.raw", "no regular file"),
    "extent.tar": ("halves; ln -sf d v-f002.vmdk; tar cf $F v*", "not in the archive"),
    "documents.tgz": ("echo a >a.txt; echo b >b.txt; tar czf $F ?.txt", "among a.txt, b.txt"),
    "beside.tgz": ("gzip <d >vm.gz; head -c 64K d >vars.bin; tar czf $F v*", "vars.bin, vm.gz"),
    "orphan.zip": ("cp d v-flat.vmdk; cp d seed.img; zip -q $F *.*", "seed.img, v-flat.vmdk"),
    "folders.tgz": (
        "vmdk monolithicFlat; mkdir a b; mv v.vmdk a; mv v-* b; tar czf $F a b",
        "without its descriptor",
    ),
    "gap.ova": ("chunks d 1M; rm d.*2; tar cf $F d.0*", "chunk 000000002 is missing"),
    "line.tar": ("halves; sed -i 's/^RW 10241/R? 10241/' v.vmdk; tar cf $F v*", "cannot be read"),
    "table.vdi": (r"to vdi $F; printf '\1' | dd of=$F bs=1 seek=513 conv=notrunc", "truncated"),
    "d.img.gpg": ("cp d $F", "not readable as gpg"),
    "d.vma.zst": (r"printf 'VMA\0\0\0\0\1' | cat - d | zstd >$F", "vma extract"),
    "deep.gz": ("gzip <d | gzip | gzip | gzip | gzip >$F", "more than 4"),
    "window.zst": ("cat d | zstd --long=30 >$F", "more than 256 MiB of memory"),
    "window.xz": ("head -c 512 d | xz --lzma2=dict=300M,mf=hc3 >$F", "more than 256 MiB of memory"),
    "second.xz": ("(xz -0 <d; xz -0 <d | tail -c +2) >$F", "damaged"),
    "checksum.tgz": ("tar cz d | head -c -8 >$F; echo 1234567 >>$F", "damaged"),
}  # fmt: skip


@pytest.mark.parametrize("file", REFUSED)
async def test_what_is_no_whole_disk_is_refused_with_the_cause(make, file):
    recipe, cause = REFUSED[file]
    path = make(file, recipe)
    async with without_leaks() as site:
        for how in (from_file, from_stream):
            assert cause in await refusal(how, path, site)


async def test_a_descriptor_reads_no_other_disk_in_its_folder(make):
    path = make("w.vmdk", "vmdk monolithicFlat; mv v.vmdk $F")
    assert "must be named like w-flat.vmdk" in await refusal(from_file, path)


@gate_cases("tar czf-from_stream", "zip -q-from_file")
@both_ways
@pytest.mark.parametrize("pack", ["tar cf", "tar czf", "zip -q"])
async def test_one_of_several_disks_is_chosen_by_name(make, how, pack):
    recipe = f"mkdir vm; to qcow2 vm/b.qcow2; head -c 1M d >a.img; {pack} $F a.img vm/b.qcow2"
    path = make("two.bin", recipe)
    assert (await refusal(how, path)).endswith("--member: a.img, vm/b.qcow2")
    assert "has no member c, only a.img" in await refusal(how, path, member="c")
    assert await imported(how, path, member="b.qcow2") == DISK
    assert await imported(how, path, member="./a.img") == DISK[:MIB]
    outer = make("outer.zip", "zip -q $F two.bin")
    assert "two.bin/a.img, two.bin/vm/b.qcow2" in await refusal(how, outer)
    assert await imported(how, outer, member="two.bin/vm/b.qcow2") == DISK


@gate_cases("d.qcow2-from_file", "d.img.gz-from_stream")
@both_ways
@pytest.mark.parametrize("file", ["d.qcow2", "d.img.gz", "fixed.vhd", "vm.ova"])
async def test_raw_by_name_or_by_option_is_never_reinterpreted(make, how, file):
    path = make(file, IMAGES[file])
    content = path.read_bytes()
    assert await imported(how, path, image_format="raw") == content
    assert await imported(how, make("guest.raw", f"cp {file} $F")) == content
    assert await imported(how, make("guest.raw.gz", "gzip -k guest.raw")) == content
    assert await imported(how, make("guest.tar", "tar cf $F guest.raw")) == content
    assert "vdi" in await refusal(how, path, image_format="vdi")


@both_ways
async def test_a_raw_disk_that_ends_before_its_partition_is_truncated(tmp_path, how):
    table = struct.pack("<B3xB3xII", 0x80, 0x83, 2048, 2048).ljust(64, b"\0")
    disk = (bytes(446) + table + b"\x55\xaa").ljust(2 * MIB, b"\0")
    (path := tmp_path / "d.img").write_bytes(disk)
    assert await imported(how, path) == disk
    os.truncate(path, MIB)
    assert "truncated" in await refusal(how, path)
    assert await imported(how, path, image_format="raw") == disk[:MIB]
    notes = []
    SHOW_NOTE.set(notes.append)
    assert await imported(how, path.rename(tmp_path / "d.raw")) == disk[:MIB]
    assert ["may be truncated" in text for text in notes] == [True]


@both_ways
async def test_what_a_guest_wrote_into_a_fixed_vhd_or_a_flat_extent_is_kept(make, how):
    guest = make("d", "to qcow2 q; truncate -s 1M q; mv q d").read_bytes()
    assert await imported(how, make("g.vhd", IMAGES["fixed.vhd"])) == guest
    assert await imported(how, make("v-flat.vmdk", "cp d $F")) == guest


@both_ways
async def test_a_luks_volume_is_a_raw_disk(make, how):
    path = make("luks.img", r"printf 'LUKS\xba\xbe' | cat - d >$F")
    assert await imported(how, path) == path.read_bytes()


async def test_a_block_device_is_raw_to_its_last_sector(make):
    path = make("fixed.vhd", IMAGES["fixed.vhd"])
    done = await trio.run_process(
        ["sh", "-c", 'losetup -rf --show "$0"', path], capture_stdout=True, check=False
    )
    if done.returncode:
        pytest.skip("needs a loop device")
    device = done.stdout.decode().strip()
    try:
        assert await imported(from_file, device) == path.read_bytes()
        assert await imported(from_file, device, image_format="vhd") == DISK
    finally:
        subprocess.run(["losetup", "-d", device], check=True)


async def test_a_zip_from_windows_or_macos(make, tmp_path):
    make("", "vmdk monolithicFlat")
    with zipfile.ZipFile(path := tmp_path / "a.zip", "w") as archive:
        for name in ("v.vmdk", "v-flat.vmdk"):
            archive.write(tmp_path / name, f"my vm\\{name}")
            archive.writestr(f"__MACOSX/my vm/._{name}", "attributes")
    assert await imported(from_file, path) == DISK


@pytest.mark.parametrize(
    ("module", "limit", "value", "file", "cause"),
    [
        (compression, "MAX_UNPACKED_BYTES", MIB, "d.img.gz", "unpacks to more than 1 MiB"),
        (archives, "MAX_MEMBERS", 1, "sparse.tar", "more than 1 members"),
        (archives, "MAX_MEMBERS", 1, "d.zip", "more than 1 members"),
        (archives, "MAX_INDEX_BYTES", 1024, "vm.ova", "headers are larger"),
    ],
)
async def test_unpacking_stops_at_its_limits(make, monkeypatch, module, limit, value, file, cause):
    monkeypatch.setattr(module, limit, value)
    assert cause in await refusal(from_file, make(file, IMAGES[file]))


async def test_only_what_needs_seeking_and_has_no_file_is_spooled(make, monkeypatch):
    monkeypatch.setattr(files, "_SPOOL_RESERVE", 1 << 62)
    for file in ("d.qcow2", "vm.ova", "gce.tar.gz", "d.zip", "flat.tgz", "fixed.vhd.gz"):
        assert await imported(from_file, make(file, IMAGES[file])) == DISK
    with pytest.raises(SheepError, match="set TMPDIR"):
        await imported(from_file, make("d.qcow2.xz", IMAGES["d.qcow2.xz"]))


async def test_a_sparse_tar_member_beyond_8_gib_has_its_size(tmp_path):
    info = tarfile.TarInfo("GNUSparseFile.0/disk.raw")
    stored = f"1\n{9 << 30}\n512\n".encode().ljust(512, b"\0") + b"x" * 512
    info.size = len(stored)
    sparse = {"major": "1", "minor": "0", "name": "disk.raw", "realsize": str(10 << 30)}
    info.pax_headers = {f"GNU.sparse.{k}": v for k, v in sparse.items()} | {"size": "1024"}
    with tarfile.open(tmp_path / "a.tgz", "w:gz") as archive:
        archive.addfile(info, io.BytesIO(stored))
    async with one_node() as access:
        done = await from_file(access, tmp_path / "a.tgz")
        assert (done.size, done.data) == (10 << 30, 512)
        assert await access.read("vm", 9 << 30, 512) == b"x" * 512


@both_ways
async def test_a_vmdk_with_its_tables_at_the_end_as_vmware_writes_it(make, how):
    path = make("stream.vmdk", IMAGES["stream.vmdk"])
    data = path.read_bytes()
    footer = struct.pack("<QII496x", 1, 0, 3) + data[:512] + bytes(512)
    path.write_bytes(data[:56] + b"\xff" * 8 + data[64:] + footer)
    assert await imported(how, path) == DISK
    assert await imported(how, make("vm.ova", "tar cf $F stream.vmdk")) == DISK
    os.truncate(path, len(data))
    assert "footer is missing" in await refusal(how, path)


async def test_the_last_block_of_a_large_vhdx_is_checked(make):
    recipe = "truncate -s 5G d; printf x | dd of=d bs=1 seek=$((5*2**30-1)) status=none; "
    path = make("large.vhdx", recipe + IMAGES["d.vhdx"] + ",block_state_zero=on")
    async with one_node() as access:
        assert (await from_file(access, path)).size == 5 << 30
        assert await access.read("vm", (5 << 30) - 1, 1) == b"x"
    os.truncate(path, path.stat().st_size - 4096)
    assert "truncated" in await refusal(from_file, path)


def children():
    return "".join(path.read_text() for path in Path("/proc/self/task").glob("*/children"))


async def test_a_cancelled_import_ends_its_thread_and_qemu(make, monkeypatch):
    path, before = make("d.qcow2", IMAGES["d.qcow2"]), children()
    async with one_node() as access:
        with trio.CancelScope() as scope:

            async def receive():
                scope.cancel()
                await trio.sleep_forever()

            await import_stream(access, receive, "slow", "vm")
        assert scope.cancelled_caught
        with trio.CancelScope() as scope:
            monkeypatch.setattr(
                "sheepfs.admin.transfer.images.without_zeros", lambda *_: scope.cancel() or ()
            )
            await from_file(access, path)
        assert scope.cancelled_caught
        assert access.names == []
    assert children() == before


QEMU_NAMES = {"vhd": "vpc", "hds": "parallels", "img": "raw"}
UNPACK = {"gz": "gzip", "xz": "xz", "bz2": "bzip2", "zst": "zstd", "lz4": "lz4"}


@gate_cases("o.qcow2", "o.img.gz")
@pytest.mark.parametrize(
    "name",
    [
        *(f"o.{kind}" for kind in ("qcow", "qcow2", "qed", "vmdk", "vdi", "vhd", "vhdx", "hds")),
        *(f"o.img.{suffix}" for suffix in UNPACK),
        *("o.qcow2.gz", "o.VMDK.zst"),
    ],
)
async def test_an_export_is_what_its_name_says(make, tmp_path, name):
    async with one_node() as access:
        await from_file(access, tmp_path / "d")
        await export_image(access, "vm", str(tmp_path / name))
    assert sorted(os.listdir(tmp_path)) == ["d", name]
    _, kind, *packed = name.lower().split(".")
    plain = make("plain", f"{UNPACK[packed[0]] + ' -d' if packed else 'cat'} <{name} >$F")
    make("", f"qemu-img compare -q -f raw -F {QEMU_NAMES.get(kind, kind)} d plain")
    assert kind != "vmdk" or b'SPARSE "o.vmdk"' in plain.read_bytes().replace(b"VMDK", b"vmdk")
    assert await imported(from_file, tmp_path / name) == DISK


@pytest.mark.parametrize("name", ["o.ova", "o.tar.gz", "o.tgz", "o.zip", "o.7z", "o.gz.xz"])
async def test_an_export_refuses_a_name_that_it_cannot_honour(make, tmp_path, name):
    async with one_node() as access:
        await from_file(access, tmp_path / "d")
        with pytest.raises(UsageError, match="cannot be written"):
            await export_image(access, "vm", str(tmp_path / name))
    assert os.listdir(tmp_path) == ["d"]


async def test_an_export_that_the_format_cannot_hold_is_refused(tmp_path):
    async with one_node() as access:
        await access.create("vm.raw", 4 << 40, 1)
        with pytest.raises(SheepError, match=r"o\.vhd cannot be made as vhd: .*too large"):
            await export_image(access, "vm", str(tmp_path / "o.vhd"))
    assert os.listdir(tmp_path) == []


async def test_a_file_has_no_name_until_it_is_complete(tmp_path):
    async with files.new_file(str(tmp_path / "out")) as (_, path):
        Path(path).write_bytes(b"data")
        assert os.listdir(tmp_path) == []
    assert (tmp_path / "out").read_bytes() == b"data"


async def test_import_and_restore_point_to_each_other(make, tmp_path):
    async with one_node() as access:
        await from_file(access, tmp_path / "d")
        await access.snapshot("vm", "t", {})
        await backup(access, "vm@t", str(tmp_path / "full"))
        for path, cause in (
            (make("d.qcow2", IMAGES["d.qcow2"]), "but qcow2: use `sheepctl vdi import`"),
            (make("full.gz", "gzip -k full"), "but gzip: unpack it first"),
            (make("huge", "truncate -s 1T $F"), "not a backup made by sheepctl vdi backup$"),
        ):
            with pytest.raises(SheepError, match=cause):
                await restore(access, str(path), "other")
    assert "use `sheepctl vdi restore`" in await refusal(from_file, tmp_path / "full")


async def test_a_stalled_cluster_stops_an_import_at_16_mib(monkeypatch):
    held = []
    monkeypatch.setattr(Volume, "write", lambda _, __, data, ___: held.append(data))

    async def pieces():
        for index in range(10):
            yield index * 4 * MIB, b"x" * 4 * MIB

    async with one_node() as access, aclosing(pieces()) as source, trio.open_nursery() as nursery:
        nursery.start_soon(import_pieces, access, source, "vm.raw", 0, 1, lambda _: None)
        await wait_until(lambda: held)
        await trio.testing.wait_all_tasks_blocked()
        assert sum(map(len, held)) == 16 * MIB
        nursery.cancel_scope.cancel()
