"""Copying a file's data: shared where possible, otherwise copied with holes preserved.

Sharing is asked for in two ways:
- ioctl FICLONE, where the file system has it (XFS, Btrfs); FUSE has none.
- copy_file_range(2) within one sheepfs mount. The mount shares what it can and silently copies the
  rest. Whole objects are shared between files of one family, and an empty file joins the family of
  its first source. The unlisted extended attribute `sheepfs.family` shows the family. So after the
  first object it shows whether the rest will be shared too, and `always` copies at most one object
  to find out.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from collections.abc import Iterator

from sheepfs.core.geometry import OBJECT_SIZE
from sheepfs.core.wire import Buffer
from sheepfs.mount.mountpoint import is_sheepfs
from sheepfs.runtime import mountinfo, syscalls
from sheepfs.runtime.feedback import Moved, progress

CHUNK = OBJECT_SIZE
"""Pieces end at object borders: no object is read or written twice."""
FAMILY = "sheepfs.family"
_FICLONE = 0x40049409
_MOST = 1 << 62
"""Length for copy_file_range(2) that means all of the file."""
_NOT_OFFERED = frozenset(
    {errno.EOPNOTSUPP, errno.ENOSYS, errno.EXDEV, errno.EINVAL, errno.ENOTTY, errno.EPERM}
)
"""Errors that mean the kernel cannot share or copy between the two files."""


class CloneError(OSError):
    """The data cannot be shared."""


class ReadError(OSError):
    """The source cannot be read."""


def data_ranges(fd: int, size_bytes: int, offset: int = 0) -> Iterator[tuple[int, int]]:
    """Yield the half-open ranges [start, end) of a file that may hold data, in order."""
    while offset < size_bytes:
        try:
            start = os.lseek(fd, offset, os.SEEK_DATA)
        except OSError as error:
            if error.errno == errno.ENXIO:
                return
            if error.errno != errno.EINVAL:
                raise
            # A file system without SEEK_DATA: all of it is data.
            yield offset, size_bytes
            return
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, min(end, size_bytes)
        offset = end


def pwrite_all(fd: int, data: Buffer, offset: int) -> None:
    """Write all of `data` at an offset (OSError)."""
    view = memoryview(data)
    while view:
        written = os.pwrite(fd, view, offset)
        view, offset = view[written:], offset + written


def is_zero(data: bytes) -> bool:
    """Return whether a buffer holds only zeros."""
    return not data or (data[0] == 0 and data == bytes(len(data)))


def copy_ranges(source: int, target: int, ranges: list[tuple[int, int]], moved: Moved) -> None:
    """Copy ranges; chunks of zeros are left as holes in `target`, which is empty there.

    Raises:
        ReadError: the source cannot be read.
        OSError: the target cannot be written.
    """
    for start, end in ranges:
        offset = start
        while offset < end:
            # Up to the next chunk border, so that requests stay aligned whatever the range.
            want = min(CHUNK - offset % CHUNK, end - offset)
            try:
                data = os.pread(source, want, offset)
            except OSError as error:
                raise ReadError(error.errno, error.strerror) from error
            if not data:
                return
            if not is_zero(data):
                pwrite_all(target, data, offset)
            offset += len(data)
            moved(len(data))


def is_on_sheepfs(fd: int) -> bool:
    """Return whether a file is in a sheepfs mount."""
    device = os.fstat(fd).st_dev
    return any(mount.device == device and is_sheepfs(mount) for mount in mountinfo.read())


def _clone_by_ioctl(source: int, target: int, size: int) -> int:
    """Share all of a file with FICLONE; return the errno if that is unsupported."""
    try:
        try:
            fcntl.ioctl(target, _FICLONE, source)
        except OSError as error:
            # A file system that has clones returns this if the target is longer.
            if error.errno != errno.EINVAL or os.fstat(target).st_size <= size:
                raise
            os.ftruncate(target, size)
            fcntl.ioctl(target, _FICLONE, source)
    except OSError as error:
        if error.errno not in _NOT_OFFERED:
            raise
        return error.errno or errno.EOPNOTSUPP
    return 0


def _same_family(source: int, target: int) -> bool:
    try:
        return os.getxattr(source, FAMILY) == os.getxattr(target, FAMILY)
    except OSError:
        return False


def _copy_within(source: int, target: int, start: int, end: int, moved: Moved) -> None:
    while start < end:
        count = syscalls.copy_file_range(source, target, min(end - start, _MOST), start, start)
        if not count:
            return
        start += count
        moved(count)


def copy_within_mount(
    source: int, target: int, size: int, *, must_share: bool, moved: Moved
) -> None:
    """Copy within one sheepfs mount to an empty file; the caller sets the target's size.

    Raises:
        CloneError: data would be copied, and `must_share`.
        OSError: see copy_file_range(2).
    """
    try:
        # Not `data_ranges`: finding the end of a full disk's data takes a request for each object.
        start = os.lseek(source, 0, os.SEEK_DATA) // OBJECT_SIZE * OBJECT_SIZE
    except OSError as error:
        if error.errno != errno.ENXIO:
            raise
        moved(size)
        return
    moved(start)
    if must_share:
        border = min(start + OBJECT_SIZE, size)
        _copy_within(source, target, start, border, moved)
        if not _same_family(source, target):
            raise CloneError(
                errno.EOPNOTSUPP, "the cluster cannot share data between the two files"
            )
        start = border
    _copy_within(source, target, start, size, moved)


def fill(source: int, target: int, size: int, reflink: str, title: str) -> None:
    """Make `target` equal to the first `size` bytes of `source`.

    A failure leaves the target either untouched or empty.

    Args:
        source: descriptor of a file or block device.
        target: descriptor of a regular file.
        reflink: `always`, `auto` or `never`.
        title: names the progress bar.

    Raises:
        CloneError: `always`, and data cannot be shared.
        ReadError: the source cannot be read.
        OSError: the target cannot be written.
    """
    within = False
    if reflink != "never":
        refused = _clone_by_ioctl(source, target, size)
        if not refused:
            os.ftruncate(target, size)
            return
        within = os.fstat(source).st_dev == os.fstat(target).st_dev and is_on_sheepfs(target)
        if reflink == "always" and not within:
            raise CloneError(refused, os.strerror(refused))
    try:
        # Empty it first, so that holes stay holes and it can join a family.
        os.ftruncate(target, 0)
        if not (within and _try_within(source, target, size, reflink, title)):
            os.ftruncate(target, size)
            ranges = list(data_ranges(source, size))
            with progress(title, sum(end - start for start, end in ranges)) as moved:
                copy_ranges(source, target, ranges, moved)
        os.ftruncate(target, size)
    except BaseException:
        with contextlib.suppress(OSError):
            os.ftruncate(target, 0)
        raise


def _try_within(source: int, target: int, size: int, reflink: str, title: str) -> bool:
    """Copy within the mount; False if the kernel cannot, and the caller may copy bytes."""
    must_share = reflink == "always"
    try:
        with progress(title, size) as moved:
            copy_within_mount(source, target, size, must_share=must_share, moved=moved)
    except CloneError:
        raise
    except OSError as error:
        if must_share:
            raise CloneError(error.errno, error.strerror) from error
        if error.errno not in _NOT_OFFERED:
            raise
        return False
    return True
