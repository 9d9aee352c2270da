"""Planted bugs that let a recovery destroy data. `disasters/test_stories.py` finds each."""

from sheepfs.admin.repair import doubts
from sheepfs.core.timeline import Verdict
from sheepfs.recovery import admission, procedure


def recover_without_a_timeline(put):
    """A member of etcd goes on alone as it is, so both sides issue the same epochs and ids."""

    async def continue_member(store, keys, witnesses, now):
        pass

    put(procedure, "continue_member", continue_member)
    put(admission, "seen_from", lambda drive, _: drive)  # The terms would reveal the fork too.


def overwrite_diverged_drives(put):
    """A drive with another side's writes joins, although nobody has given them up."""
    judge = admission.judge

    def lenient(*arguments, **options):
        verdict = judge(*arguments, **options)
        return Verdict.REWINDS if verdict is Verdict.DIVERGED else verdict

    put(admission, "judge", lenient)


def doubt_no_disk(put):
    """The adoption marks no disk, so one that shows its former contents is backed up."""
    put(doubts, "with_doubt", lambda record, *_: record)


IN_RECOVERIES = {
    plant.__name__: plant
    for plant in (recover_without_a_timeline, overwrite_diverged_drives, doubt_no_disk)
}
