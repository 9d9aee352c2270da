"""However a conversion is interrupted, the next one ends with the same store."""

import errno
import itertools
import random
from contextlib import closing, suppress

import pytest

from e2e.soak import SOAK, always_or_in_soak, slow
from sheepfs.core.errors import SheepError
from storaged.legacy import room
from unit.storaged.legacy.rig import Converted, converting, history, twin
from unit.storaged.store.helpers import Killed
from unit.storaged.store.test_errno_sweep import ERRNOS, OneFault

pytestmark = slow


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(room, "BATCH_FILES", 2)


def result(disk, model):
    """Convert to the end; return all stamps, the blocks in use, and the superblock."""
    converted = Converted(disk)
    assert converted.everything() == model
    assert not disk.paths("objects") + disk.paths("quarantine")
    # A cut in the replay may tear the table of a dirty file, which lowers its version.
    stamps = [stat.lineage or stat.version for stat in map(converted.stat, model)]
    return stamps, converted.used(), converted.superblock


@pytest.mark.parametrize("seed", always_or_in_soak([1], range(2, 10)))
def test_crashes_at_every_sync_lose_nothing_and_store_nothing_twice(seed):
    old, model = history(rng := random.Random(seed), crashes=seed % 2)
    expected = result(twin(old), model)
    for cut in itertools.count():
        (disk := twin(old)).calls_left = cut
        with suppress(Killed):
            list(converting(disk))
            break
        if rng.random() < 0.3:  # What a kill leaves unsynced, a later power cut may take back.
            disk.kill()
            disk.calls_left = rng.randrange(60)
            with suppress(Killed):
                list(converting(disk))
        disk.calls_left = 1 << 40
        disk.power_cut(rng)
        assert result(disk, model) == expected, cut
    assert cut > 40


def test_a_stop_after_any_step_releases_the_directory_and_keeps_the_progress():
    old, model = history(random.Random(0), crashes=False)
    expected, totals = result(twin(old), model), set()
    for count in range(1, len(list(converting(twin(old))))):
        with closing(converting(disk := twin(old))) as steps:
            list(itertools.islice(steps, count))
        totals |= {progress.total for progress in converting(disk)}
        assert result(disk, model) == expected, count
    assert len(totals) > 1


@pytest.mark.parametrize("name", always_or_in_soak(["EMFILE"], ["ENOSPC", "EROFS"]))
def test_any_call_may_fail_without_making_damage(name):
    old, model = history(random.Random(0), crashes=True)
    expected = result(twin(old), model)
    for nth in itertools.count(0, 1 if SOAK else 5):
        disk = twin(old)
        fault = disk.faults = OneFault(getattr(errno, name), ERRNOS[name][1], nth)
        with suppress(SheepError):
            list(converting(disk))
        disk.faults = {}
        disk.power_cut(random.Random(nth))
        assert result(disk, model) == expected, nth
        if not fault.hit:
            break
    assert nth > 30
