"""The file in which a node keeps reports of the history."""

from random import Random

import pytest

from fakes.faulty_disk import FaultyDisk
from sheepfs.core.errors import ProtocolError
from sheepfs.core.tallies import DISK, MAX_REPORT_BYTES, MINUTES, RINGS, Heading, Report, Tally
from sheephost.devices.node_files import own_entries
from sheephost.machine.machine import Machine
from storaged.store.disk import FileDisk
from storaged.store.history_file import NAME, SIZE_BYTES, SLOT_BYTES, read_steps, store

AT = 1_800_000_000
OFFSET = 384 * 16384
FORMAT_1 = bytes.fromhex(
    "010000004f0000000bc13a1ddec93ba8789c8b3633d031b43080021da5c4a464251da58cfce21243251d9358"
    "ae68a594cce26c251d731da5b25cbda2c472251d631d431d232069a263aa630694b0d0b1d431049a62a86368"
    "140b0012a512da"
)
"""The slot of the minute that ends at `AT`. The format is released, so this must not change."""


def report(*tallies, source="a", at=AT, step_s=60):
    return Report(Heading(step_s, at, source, "host1", 1), tallies or [Tally(DISK, 1)]).encode()


def test_format_1_is_read(tmp_path):
    with open(tmp_path / NAME, "wb") as file:
        file.seek(OFFSET)
        file.write(FORMAT_1)
    (text,) = read_steps(FileDisk(tmp_path), 60, [AT])
    heading, (tally,) = Report.decode(text)
    assert heading == Heading(step_s=60, at=AT, source="abc", host="host1", version=4)
    assert tally[:4] == (DISK, 7, "vm.raw", 3)
    assert (tally.worst_us, tally.times) == (1, ((2, 5), (3, 6), (4, 7)))
    assert (tally.read_bytes, tally.written_bytes) == (8, 9)
    assert (tally.waited_us, tally.limited_us, tally.recovered_bytes) == (10, 11, 12)
    assert Report.decode(text.replace("]", ',"newer"]')) == (heading, [tally])


@pytest.mark.parametrize("line", ["", "{}", "[]", '"disk"', '["disk",1,""' + ",-1" * 13 + "]"])
def test_a_malformed_tally_is_refused(line):
    with pytest.raises(ProtocolError):
        Report.decode(f"{report()}\n{line}")


def test_a_report_replaces_only_that_of_its_own_process():
    disk, newer = FaultyDisk(), report(Tally(DISK, 1, reads=5))
    assert read_steps(disk, 60, [AT]) == []
    for each in (report(), report(source="b"), newer, report(step_s=900)):
        store(disk, each)
    assert read_steps(disk, 60, [AT - 60, AT]) == [newer, report(source="b")]


def test_the_file_has_a_fixed_size_and_belongs_to_the_node(tmp_path):
    disk = FileDisk(tmp_path)
    for ring in RINGS.values():
        ends = [turn * ring.length_s - ring.step_s for turn in (1000, 1001)]
        for at in ends:
            store(disk, report(at=at, step_s=ring.step_s, source=str(at)))
        assert [Heading.of(one).at for one in read_steps(disk, ring.step_s, ends)] == ends[1:]
    assert SIZE_BYTES - SLOT_BYTES < (tmp_path / NAME).stat().st_size <= SIZE_BYTES == 36 << 20
    assert [path.name for path in own_entries(Machine(), tmp_path)] == [NAME]


@pytest.mark.parametrize("damage", [FaultyDisk.rot, FaultyDisk.make_unreadable])
def test_damage_costs_one_step_until_it_is_written_again(damage):
    disk, later = FaultyDisk(), report(at=AT + MINUTES.step_s)
    store(disk, report())
    store(disk, later)
    disk.fdatasync(disk.open(NAME))
    damage(disk, NAME, OFFSET + 20)
    assert read_steps(disk, 60, [AT, AT + 60]) == [later]
    store(disk, report())
    assert read_steps(disk, 60, [AT]) == [report()]


def test_a_crowded_step_keeps_the_busiest_disks_and_a_quiet_one_that_waited():
    disk, rng = FaultyDisk(), Random(0)
    quiet = Tally(DISK, 999, "quiet", flushes=1, waited_us=2_000_000)
    store(disk, report(at=AT + 60))
    for source in "abc":
        busy = [Tally(DISK, n, rng.randbytes(120).hex(), writes=100 + n) for n in range(300)]
        text = report(*busy, quiet, source=source)
        assert len(text) <= MAX_REPORT_BYTES
        store(disk, text)
    kept = [Report.decode(text).tallies for text in read_steps(disk, 60, [AT])]
    assert [[one.id for one in tallies[:2]] for tallies in kept] == [[999, 299]] * 3
    assert read_steps(disk, 60, [AT + 60]) == [report(at=AT + 60)]
