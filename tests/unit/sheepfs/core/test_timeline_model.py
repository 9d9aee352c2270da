"""The rules of timelines, in every state of a small site (docs/internals/timelines.md).

The model knows the truth: each write has a name, and each drive and each timeline has a set of
writes. The product's rules see only epochs and chains. A recovery may start from any state that an
etcd has ever had, and the former etcds keep running.
"""

from typing import NamedTuple

import pytest

from e2e.soak import SOAK
from sheepfs.core import timeline
from sheepfs.core.timeline import Numbers, Past, Timeline, Verdict

GAP = 100
DEPTH = 8 if SOAK else 5
MOST_ETCDS = 3


class Drive(NamedTuple):
    past: Past = Past((), 1, 1)
    writes: frozenset = frozenset()


class Etcd(NamedTuple):
    chain: tuple = ()
    epoch: int = 1
    writes: frozenset = frozenset()
    is_open: bool = False
    is_first: bool = False


class Site(NamedTuple):
    drives: tuple = (Drive(), Drive())
    etcds: tuple = (Etcd(),)
    copies: frozenset = frozenset({Etcd()})

    def changed(self, d, drive, e, etcd):
        drives = (*self.drives[:d], drive, *self.drives[d + 1 :])
        etcds = (*self.etcds[:e], etcd, *self.etcds[e + 1 :])
        return Site(drives, etcds, self.copies if etcd.is_open else self.copies | {etcd})


def recoveries(site, name):
    for copy in site.copies if len(site.etcds) < MOST_ETCDS else ():
        own = Timeline(name(site), copy.epoch, Numbers(copy.epoch + GAP))
        new = Etcd((*copy.chain, own), own.first.epoch, copy.writes, is_open=True, is_first=True)
        yield site._replace(etcds=(*site.etcds, new))


def start(drive, etcd, judge):
    """Yield what a drive and an etcd may be once the drive's daemon has started there."""
    verdict = judge(drive.past, etcd.chain, is_open=etcd.is_open, is_first=etcd.is_first)
    if verdict is Verdict.DIVERGED:
        assert drive.writes - etcd.writes, "a drive that merely fell behind is kept out"
        return
    if verdict is Verdict.EXTENDS:
        both = sorted((drive.writes, etcd.writes), key=len)
        assert both[0] <= both[1], "two sides are mixed"
        chain = timeline.extended(etcd.chain, drive.past)
        epoch = max(etcd.epoch, drive.past.epoch + GAP)
        etcd = etcd._replace(chain=chain, epoch=epoch, writes=both[1], is_first=False)
    assert drive.writes <= etcd.writes, "a write is overwritten"
    if verdict is Verdict.REWINDS:
        drive = drive._replace(past=timeline.rewound(drive.past, etcd.chain))
    assert drive.past.epoch <= etcd.epoch, "an epoch goes back"
    yield drive, etcd
    yield from serve(drive, etcd._replace(epoch=etcd.epoch + 1, is_open=False, is_first=False))


def serve(drive, etcd):
    """The other drive is voted out. This one stays idle, or is resynced and written."""
    past = Past(etcd.chain, etcd.epoch, drive.past.written)
    if drive.writes == etcd.writes:
        yield drive._replace(past=past), etcd
    writes = etcd.writes | {(etcd.chain, etcd.epoch, past)}
    yield Drive(past._replace(written=etcd.epoch), writes), etcd._replace(writes=writes)


def explore(judge=timeline.judge, name=lambda site: str(len(site.etcds))):
    seen = front = {Site()}
    for _ in range(DEPTH):
        following = set()
        for site in front:
            following.update(recoveries(site, name))
            for d, drive in enumerate(site.drives):
                for e, etcd in enumerate(site.etcds):
                    for after, new in start(drive, etcd, judge):
                        following.add(site.changed(d, after, e, new))
        front = following - seen
        seen = seen | front
    return len(seen)


def test_no_write_is_overwritten_and_no_drive_is_kept_out_without_cause():
    assert explore() > 1000


def test_comparing_epochs_across_timelines_overwrites_a_write():
    with pytest.raises(AssertionError, match=r"overwritten|goes back"):
        explore(judge=lambda *_, **__: Verdict.JOINS)


def test_two_recoveries_from_one_state_need_different_ids():
    with pytest.raises(AssertionError, match=r"overwritten|mixed|goes back"):
        explore(name=lambda _: "same")
