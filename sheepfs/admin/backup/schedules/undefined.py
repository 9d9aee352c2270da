"""The VMs whose definitions a standby has received, and that no host has been given yet.

A promotion marks their state disks, and `vm define` clears the mark. Meanwhile a host may still
have the definition and TPM state from before the failover, which no run must save over the newer.
"""

from functools import partial

from sheepfs.admin.backup.schedules import disk_marks
from sheepfs.core.names import INTERNAL

_MARK = INTERNAL + "undefined-vm"

among = partial(disk_marks.among, _MARK)
mark = partial(disk_marks.mark, _MARK)
