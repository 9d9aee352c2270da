"""A mark on the disks that a restore replaces one by one, which outlives a killed restore.

While it is set, the VM may have disks of different times. `vm list` and `vm define` say so, and
schedules skip the disks, which would otherwise become the newest complete backup.
"""

from functools import partial

from sheepfs.admin.backup.schedules import disk_marks
from sheepfs.core.names import INTERNAL

_MARK = INTERNAL + "unfinished-vm-restore"
PROBLEM = "its restore has not finished, so its disks may be of different times (repeat it)"

among = partial(disk_marks.among, _MARK)
mark = partial(disk_marks.mark, _MARK)
