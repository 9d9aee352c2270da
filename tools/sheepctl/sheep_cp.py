"""Copy virtual disks (or any files), sharing their data where possible: the program `sheep-cp`.

It behaves like cp(1), except that holes are always preserved, copies are durable when it returns,
no partial copy is left behind, and a locked target is never overwritten (QEMU locks the disks of a
running machine, on any host).
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import fcntl
import os
import signal
import stat
import sys
import time
from collections.abc import Iterator, Sequence
from typing import NoReturn

from sheepctl import progress_bar
from sheepfs.admin.transfer import file_copy
from sheepfs.core.names import split_name
from sheepfs.core.quoting import printable, quoted
from sheepfs.runtime.feedback import SHOW_PROGRESS
from sheepfs.runtime.output_encoding import tolerate_missing_characters
from sheepfs.runtime.service import add_version

_PRESERVE = ("mode", "ownership", "timestamps", "links", "context", "xattr", "all")
_BY_DEFAULT = "mode,ownership,timestamps"
_UNLINK_TRIES = 20
_UNLINK_PAUSE_S = 0.1
_REPLACEABLE = frozenset({errno.EACCES, errno.EPERM, errno.ETXTBSY})
"""Errors from opening a target after which -f removes it. A snapshot (EROFS) is not removed."""


class CopyError(Exception):
    """The text says what cannot be copied and why."""


class Terminated(BaseException):
    """The signal `number` terminates the program."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


def quote(name: str) -> str:
    """Quote a file name in a message as cp does."""
    if not name.isprintable():
        return quoted(name)
    if "'" in name and not any(c in name for c in '"$`\\'):
        return f'"{name}"'
    return "'" + name.replace("'", "'\\''") + "'"


def _why(error: OSError) -> str:
    return error.strerror or str(error)


@contextlib.contextmanager
def _failing(to: str) -> Iterator[None]:
    """Turn an OSError into a CopyError with a prefix like `cannot open 'x' for reading`."""
    try:
        yield
    except OSError as error:
        raise CopyError(f"{to}: {_why(error)}") from error


class Copier:
    """Copies files one by one, as the command line says."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._made: set[tuple[int, int]] = set()
        """Device and inode of files created or overwritten in this run."""
        self.incomplete = False
        """Attributes of a copy could not be kept."""

    def copy(self, source: str, target: str) -> None:
        """Copy `source` to the file `target`, unless an option says to skip it.

        Raises:
            CopyError: it cannot be done.
        """
        with _failing(f"cannot stat {quote(source)}"):
            status = os.stat(source)
        if stat.S_ISDIR(status.st_mode):
            raise CopyError(f"-r not specified; omitting directory {quote(source)}")
        if not (stat.S_ISREG(status.st_mode) or stat.S_ISBLK(status.st_mode)):
            raise CopyError(f"{quote(source)} is neither a file nor a disk")
        old = None
        with _failing(f"cannot stat {quote(target)}"), contextlib.suppress(FileNotFoundError):
            old = os.stat(target)
        if old is None or self._may_overwrite(source, status, target, old):
            with _failing(f"cannot open {quote(source)} for reading"):
                source_fd = os.open(source, os.O_RDONLY | os.O_CLOEXEC)
            try:
                self._copy_open(source, source_fd, target, exists=old is not None)
            finally:
                os.close(source_fd)

    def _may_overwrite(
        self, source: str, status: os.stat_result, target: str, old: os.stat_result
    ) -> bool:
        if os.path.samestat(status, old):
            raise CopyError(f"{quote(source)} and {quote(target)} are the same file")
        if stat.S_ISDIR(old.st_mode):
            raise CopyError(f"cannot overwrite directory {quote(target)} with non-directory")
        if not stat.S_ISREG(old.st_mode):
            raise CopyError(f"{quote(target)} is not a regular file")
        if (old.st_dev, old.st_ino) in self._made:
            raise CopyError(f"will not overwrite just-created {quote(target)} with {quote(source)}")
        options = self._options
        if options.no_clobber or (options.update and old.st_mtime_ns >= status.st_mtime_ns):
            return False
        if options.interactive:
            print(f"sheep-cp: overwrite {quote(target)}? ", end="", file=sys.stderr, flush=True)
            return sys.stdin.readline().strip().lower() in ("y", "yes")
        return True

    def _copy_open(self, source: str, source_fd: int, target: str, *, exists: bool) -> None:
        status = os.fstat(source_fd)
        with _failing(f"cannot find the end of {quote(source)}"):
            size = os.lseek(source_fd, 0, os.SEEK_END)
        target_fd, created = self._open_target(target, self._mode(source_fd, status), exists)
        finished = False
        try:
            with contextlib.ExitStack() as stack:
                stack.callback(os.close, target_fd)
                if not created:
                    _lock(target, target_fd)
                if self._options.verbose:
                    print(f"{quote(source)} -> {quote(target)}", flush=True)
                options = self._options
                title = os.path.basename(target)
                file_copy.fill(source_fd, target_fd, size, options.reflink, title)
                self._preserve(source_fd, status, target_fd, target)
                os.fsync(target_fd)
                made = os.fstat(target_fd)
                self._made.add((made.st_dev, made.st_ino))
            finished = True
        except file_copy.CloneError as error:
            raise CopyError(
                f"failed to clone {quote(target)} from {quote(source)}: {_why(error)}"
            ) from error
        except file_copy.ReadError as error:
            raise CopyError(f"error reading {quote(source)}: {_why(error)}") from error
        except OSError as error:
            raise CopyError(f"error writing {quote(target)}: {_why(error)}") from error
        finally:
            if created and not finished:
                _remove(target)

    def _mode(self, source_fd: int, status: os.stat_result) -> int:
        """Return the mode of a new file, before the umask."""
        if not stat.S_ISREG(status.st_mode):
            return 0o644
        mode = stat.S_IMODE(status.st_mode) & 0o777
        name = os.path.basename(os.readlink(f"/proc/self/fd/{source_fd}"))
        if split_name(name)[1] and file_copy.is_on_sheepfs(source_fd):
            # A snapshot has no write bits, but its copy should be writable.
            mode |= stat.S_IWUSR
        return mode

    def _open_target(self, target: str, mode: int, exists: bool) -> tuple[int, bool]:
        """Open or create the target; also return whether it was created."""
        flags = os.O_WRONLY | os.O_CLOEXEC
        with _failing(f"cannot create regular file {quote(target)}"):
            if exists:
                try:
                    return os.open(target, flags), False
                except OSError as error:
                    if not self._options.force or error.errno not in _REPLACEABLE:
                        raise
                with _failing(f"cannot remove {quote(target)}"):
                    os.unlink(target)
            if target.endswith("/"):
                # A missing directory: open(2) would say that it is one.
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
            return os.open(target, flags | os.O_CREAT | os.O_EXCL, mode), True

    def _preserve(
        self, source_fd: int, status: os.stat_result, target_fd: int, target: str
    ) -> None:
        wanted = set(self._options.preserve)
        kept = set(_PRESERVE) if "all" in wanted else wanted
        try:
            if "ownership" in kept:
                # As with cp, it is no error that only root can give files away.
                with contextlib.suppress(PermissionError):
                    os.fchown(target_fd, status.st_uid, status.st_gid)
            if "mode" in kept and stat.S_ISREG(status.st_mode):
                os.fchmod(target_fd, stat.S_IMODE(status.st_mode))
            if "xattr" in kept:
                _copy_attributes(source_fd, target_fd, must="xattr" in wanted)
            if "timestamps" in kept:
                os.utime(target_fd, ns=(status.st_atime_ns, status.st_mtime_ns))
        except OSError as error:
            # The data is worth keeping all the same.
            print(
                f"sheep-cp: preserving attributes of {quote(target)}: {_why(error)}",
                file=sys.stderr,
            )
            self.incomplete = True


def _copy_attributes(source_fd: int, target_fd: int, *, must: bool) -> None:
    try:
        for name in os.listxattr(source_fd):
            if name.startswith("user."):
                os.setxattr(target_fd, name, os.getxattr(source_fd, name))
    except OSError as error:
        if must or error.errno != errno.EOPNOTSUPP:
            raise


def _lock(target: str, fd: int) -> None:
    """Make sure that no program, such as a virtual machine, has the target locked."""
    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in (errno.EAGAIN, errno.EACCES):
            raise CopyError(f"{quote(target)} is in use: a program has locked it") from error
        if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL):
            raise


def _remove(target: str) -> None:
    """Remove an unfinished target; retry while the mount has not yet seen it closed."""
    for _ in range(_UNLINK_TRIES):
        try:
            os.unlink(target)
        except FileNotFoundError:
            return
        except OSError as error:
            if error.errno != errno.EBUSY:
                print(f"sheep-cp: cannot remove {quote(target)}: {_why(error)}", file=sys.stderr)
                return
            time.sleep(_UNLINK_PAUSE_S)
        else:
            return


# -- command line -------------------------------------------------------------------------------


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        print(f"sheep-cp: {printable(message)}", file=sys.stderr)
        print("Try 'sheep-cp --help' for more information.", file=sys.stderr)
        raise SystemExit(1)


def _preserve_list(text: str) -> list[str]:
    parts = text.split(",")
    for part in parts:
        if part not in _PRESERVE:
            raise argparse.ArgumentTypeError(f"{part!r} is none of {', '.join(_PRESERVE)}")
    return parts


def parser() -> argparse.ArgumentParser:
    """Return the command line."""
    result = _Parser(
        prog="sheep-cp",
        usage="sheep-cp [OPTION]... SOURCE... TARGET\n"
        "       sheep-cp [OPTION]... -t DIRECTORY SOURCE...",
        description="""\
Copy virtual disks, or any files.

  sheep-cp ~/debian-12.raw /mnt/vdis/vm2.raw
  sheep-cp --reflink=always vm1@daily.raw vm3.raw

Within a sheepfs mount the copy shares its data with the source. It is made at
once, whatever its size. Elsewhere data is copied, and holes stay holes. Copies
are on stable storage when the program returns.""",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = result.add_argument
    add("files", nargs="*", metavar="FILE", help="files or block devices, and the target")
    add("-a", "--archive", action="store_true", help="same as --preserve=all")
    add("-f", "--force", action="store_true", help="remove a target that cannot be opened")
    add("-i", "--interactive", action="store_true", help="ask before overwriting")
    add("-n", "--no-clobber", action="store_true", help="skip existing targets")
    add("-p", action="store_true", help=f"same as --preserve={_BY_DEFAULT}")
    add(
        "--preserve", type=_preserve_list, default=[], metavar="LIST",
        help=f"keep these attributes ({_BY_DEFAULT} without LIST): {', '.join(_PRESERVE)}",
    )  # fmt: skip
    add("-q", "--quiet", action="store_true", help="no progress bar")
    add(
        "--reflink", choices=("auto", "always", "never"), default="auto",
        help="share data with the source: auto, where possible; always (also without a value),"
        " or fail; never, copy the bytes",
    )  # fmt: skip
    add("--sparse", choices=("auto", "always"), help="no effect: holes always stay holes")
    add("-t", "--target-directory", metavar="DIRECTORY", help="copy all files into DIRECTORY")
    add("-T", "--no-target-directory", action="store_true", help="treat TARGET as a file")
    add("-u", "--update", action="store_true", help="copy only what is newer than its target")
    add("-v", "--verbose", action="store_true", help="say what is done")
    add_version(result)
    return result


_ALONE = {"--reflink": "--reflink=always", "--preserve": f"--preserve={_BY_DEFAULT}"}
"""Options that take a value only after `=`, and what they mean without one."""


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Raises SystemExit with status 1, as cp."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    given = [_ALONE.get(a, a) for a in arguments[:end]]
    options = parser().parse_args([*given, *arguments[end:]])
    if options.archive:
        options.preserve = [*options.preserve, "all"]
    if options.p:
        options.preserve = [*options.preserve, *_BY_DEFAULT.split(",")]
    return options


def targets(options: argparse.Namespace) -> list[tuple[str, str]]:
    """Pair each source with its target file. Raises CopyError, or SystemExit for wrong usage."""
    files: list[str] = options.files
    usage = parser().error
    if not files:
        usage("missing file operand")
    directory: str | None = options.target_directory
    if directory is not None:
        if options.no_target_directory:
            raise CopyError("cannot combine --target-directory (-t) and --no-target-directory (-T)")
        _check_directory(directory, f"target directory {quote(directory)}")
        sources = files
    else:
        *sources, last = files
        if not sources:
            usage(f"missing destination file operand after {quote(last)}")
        if options.no_target_directory:
            if len(sources) > 1:
                usage(f"extra operand {quote(last)}")
            return [(sources[0], last)]
        if len(sources) == 1 and not os.path.isdir(last):
            return [(sources[0], last)]
        _check_directory(last, f"target {quote(last)}")
        directory = last
    return [(s, os.path.join(directory, os.path.basename(s.rstrip("/")))) for s in sources]


def _check_directory(path: str, what: str) -> None:
    with _failing(what):
        if not stat.S_ISDIR(os.stat(path).st_mode):
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))


def _terminate(number: int, _frame: object) -> NoReturn:
    raise Terminated(number)


def main() -> int:
    """Entry point. Exit codes: 0 all copied (or skipped as told), 1 failed, 128 + signal."""
    tolerate_missing_characters()
    options = parse(sys.argv[1:])
    before = {number: signal.signal(number, _terminate)
              for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}  # fmt: skip
    progress_bar.HIDDEN.set(options.quiet)
    SHOW_PROGRESS.set(progress_bar.progress)
    copier = Copier(options)
    code = 0
    try:
        for source, target in targets(options):
            try:
                copier.copy(source, target)
            except CopyError as error:
                print(f"sheep-cp: {printable(str(error))}", file=sys.stderr)
                code = 1
        code = code or int(copier.incomplete)
    except CopyError as error:
        print(f"sheep-cp: {printable(str(error))}", file=sys.stderr)
        code = 1
    except Terminated as error:
        print("\nsheep-cp: interrupted", file=sys.stderr)
        code = 128 + error.number
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    return code


if __name__ == "__main__":
    sys.exit(main())
