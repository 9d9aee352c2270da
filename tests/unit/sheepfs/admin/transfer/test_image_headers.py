"""Properties of the pure parsers of image headers: any bytes get a verdict, never a crash."""

from __future__ import annotations

import shutil
import struct
import subprocess
from contextlib import suppress
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from e2e.soak import slow
from sheepfs.admin.transfer import image_formats as formats
from sheepfs.admin.transfer.image_formats import Extent, ImageError
from sheepfs.admin.transfer.image_headers import check_image
from sheepfs.core.errors import UsageError

seeded = settings(derandomize=True, deadline=None, database=None, max_examples=100)
MADE_AS = {
    "qcow": ["qcow"],
    "qcow2": ["qcow2", "-o", "cluster_size=1024"],
    "qed": ["qed", "-o", "cluster_size=4096,table_size=2"],
    "vmdk": ["vmdk"],
    "vdi": ["vdi"],
    "vhd": ["vpc"],
    "vhdx": ["vhdx", "-o", "block_size=1M"],
    "parallels": ["parallels", "-o", "cluster_size=4096"],
}


@pytest.fixture(scope="module", params=MADE_AS)
def image(request, tmp_path_factory):
    """The format and the bytes of a real image."""
    if not shutil.which("qemu-img"):
        pytest.skip("no qemu-img")
    folder = tmp_path_factory.mktemp("image")
    (folder / "raw").write_bytes(Random(0).randbytes(1 << 17))
    command = ["qemu-img", "convert", "-f", "raw", "-O", *MADE_AS[request.param], "raw", "image"]
    subprocess.run(command, cwd=folder, check=True)
    return request.param, (folder / "image").read_bytes()


def check(kind, data, size=None):
    size = len(data) if size is None else size

    def read(offset, length):
        assert 0 <= offset <= offset + length <= size
        return bytes(data[offset : offset + length])

    check_image(kind, read, size)


def test_a_real_image_is_recognised_and_passes(image):
    kind, data = image
    assert formats.identify(data[: formats.HEAD]) == kind
    assert not formats.why_no_disk(data[: formats.HEAD])
    check(kind, data)


@slow
@seeded
@given(st.data())
def test_every_proper_prefix_of_an_image_is_truncated(image, draw):
    kind, data = image
    end = len(data.rstrip(b"\0")) if kind == "vhdx" else len(data)  # Its last block is padded.
    cut = draw.draw(st.integers(1, end) | st.integers(1, 4096))
    with pytest.raises(ImageError, match=r"^truncated"):
        check(kind, data, end - cut)


@slow
@seeded
@given(st.lists(st.tuples(st.integers(0, 100) | st.integers(0, 600), st.binary(max_size=8))))
def test_a_damaged_header_passes_or_is_refused_in_one_short_line(image, changes):
    kind, data = image
    damaged = bytearray(data)
    for offset, new in changes:
        at = offset + (192 << 10 if kind == "vhdx" else 0)
        damaged[at : at + len(new)] = new
    try:
        check(kind, damaged)
    except (ImageError, UsageError) as error:
        text = str(error)
    else:
        return
    assert text.isprintable()
    assert len(text) < 200


def test_a_vmdk_footer_cannot_hide_a_header_that_opens_other_files():
    def header(sectors, directory):
        fields = (b"KDMV", 1, 0, sectors, 128, 1, 1, 512, directory, 0)
        return struct.pack("<4sIIQQQQI8xQQ", *fields).ljust(512, b"\0")

    rest = bytes(1024) + header(128, 2) + bytes(512)
    check("vmdk", header(128, 2**64 - 1) + rest)
    with pytest.raises(ImageError, match="header is invalid"):
        check("vmdk", header(0, 2**64 - 1) + rest)


@seeded
@given(st.binary(max_size=600), st.sampled_from([b"", b"\x55\xaaEFI PART"]), st.binary())
def test_any_start_of_a_file_gets_a_verdict(first, signature, rest):
    head = first[:510].ljust(510, b"\0") + signature + rest
    known = (*formats.FORMATS, *formats.COMPRESSORS, *formats.ARCHIVES, formats.DESCRIPTOR)
    assert formats.identify(head) in known
    assert formats.partitioned_size(head) >= 0
    assert formats.fixed_vhd_size(head[:512]) is None


@seeded
@given(st.lists(st.integers(34, 1 << 40), min_size=1, max_size=8), st.sampled_from([512, 4096]))
def test_a_gpt_ends_with_its_last_partition(last_sectors, sector):
    header = struct.pack("<8s64xQII", b"EFI PART", 2, 128, 128).ljust(sector, b"\0")
    entries = b"".join(struct.pack("<16s24xQ80x", b"type", last) for last in last_sectors)
    size = formats.partitioned_size(bytes(sector) + header + entries)
    assert size == (max(last_sectors) + 1) * sector


def descriptor(*lines):
    return "\r\n".join(("# Disk DescriptorFile", *lines, "#DDB")).encode()


@seeded
@given(st.lists(st.tuples(st.integers(0, 1 << 40), st.text("ab é-.", min_size=1)), min_size=1))
def test_a_descriptor_gives_its_extents_in_order(extents):
    lines = [f'RW {sectors} FLAT "{name}" 1' for sectors, name in extents]
    wanted = [Extent("flat", sectors * 512, name, 512) for sectors, name in extents]
    assert formats.parse_descriptor(descriptor(*lines)) == wanted


@seeded
@given(st.text('./\\a" \n\x1b0') | st.text())
def test_no_descriptor_names_a_path(name):
    with suppress(ImageError, UsageError):
        for extent in formats.parse_descriptor(descriptor(f'RW 1 VMFS "{name}"')):
            assert "/" not in extent.file


@seeded
@given(st.text(), st.integers(1, 100))
def test_text_from_a_file_is_shown_short_and_without_control_characters(text, repeats):
    shown = formats.shown(text * repeats)
    assert shown.isprintable()
    assert len(shown) <= 80
