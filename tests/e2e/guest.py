"""A guest for QEMU: Debian's cloud kernel, busybox, and a script that writes or verifies a disk.

`tools/test` unpacks the kernel and QEMU's guest agent into .cache; nothing of them is installed.
"""

from __future__ import annotations

import json
import lzma
import platform
import re
import shutil
import socket
import stat
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from fakes.waiting import DEADLINE_S

REPOSITORY = Path(__file__).resolve().parents[2]
KERNEL_DIRECTORY = REPOSITORY / ".cache" / "guest-kernel"
AGENT = REPOSITORY / ".cache/qemu-guest-agent/usr/sbin/qemu-ga"
MODULES = ("virtio_pci", "virtio_blk", "ext4")
PROGRAMS = ("mkfs.ext4", "e2fsck", "sqlite3")
PATH = "/usr/sbin:/sbin:/usr/bin:/bin"
DRIVE = "cache=none,discard=unmap,detect-zeroes=unmap"
IS_ARM = platform.machine() == "aarch64"
EMULATOR = f"qemu-system-{platform.machine()}"
"""A guest has this machine's kind of processor: it runs this machine's programs."""
BOARD = ("-machine", "virt", "-cpu", "cortex-a72") if IS_ARM else ()
OPTIONS = f"console={'ttyAMA0' if IS_ARM else 'ttyS0'} quiet panic=-1 oops=panic no_timer_check"
"""On a busy machine the emulated timer may tick so late that the kernel thinks it is broken."""
MEMORY_KIB = (512 << 10) + 8
"""No multiple of 256 KiB. With one, QEMU 7.2 sometimes lost what an emulated processor wrote while
the guest moved (5 of 116 moves on a local file, 0 of 119 without), and its kernel crashed."""
DONE = "GUEST-DONE"
"""Printed on the console when every step succeeded."""

INIT = r"""#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t proc none /proc; mount -t sysfs none /sys; mount -t devtmpfs none /dev
for module in $(cat /modules/order); do insmod /modules/$module; done
# stty waits until the console has sent all of the line.
fail() { echo "GUEST-FAILED: $*"; stty -F /dev/console echo; poweroff -f; }
# What row n holds, in SQL: its number, with up to 3,200 zeros before it.
payload="printf('%0*d', 200 + n * 37 % 3000, n)"
# One commit after the other into database $1, in journal mode $1 with `synchronous` $2; each is
# told once it is durable.
commit() {
    i=$(sqlite3 /mnt/$1.db "SELECT n + 1 FROM last") || fail "read $1"
    {
        echo "PRAGMA journal_mode=$1; PRAGMA synchronous=$2; PRAGMA wal_autocheckpoint=30;"
        while :; do
            echo "BEGIN; INSERT INTO rows SELECT n, $payload FROM (SELECT $i AS n);"
            echo "UPDATE last SET n = $i; COMMIT; SELECT 'COMMITTED $1 $i';"
            i=$((i + 1))
        done
    } | sqlite3 -bail /mnt/$1.db
    echo "ENDED $1"
}
# Send TPM 2.0 command $1 as the owner, with further handles $2 and parameters $3, all in hex.
tpm() {
    body=0000${1}40000001${2}00000009400000090000000000$3
    # The kernel gives up on some commands after 2 s, which a busy machine may take to run swtpm.
    for attempt in 1 2 3; do
        printf 8002%08x%s $((${#body} / 2 + 6)) $body | xxd -r -p >&3 && break
    done
    answer=$(dd bs=4096 count=1 status=none <&3 | xxd -p -c 256)
    test "${answer:12:8}" = 00000000 || fail "TPM command $1: $answer"
}
counter=01500000
define_counter() { tpm 012a "" 0000000e${counter}000b0002001200000008; }
increment_counter() { tpm 0134 $counter; }
print_counter() { tpm 014e $counter 00080000; echo "TPM $1 $((0x${answer:32:16}))"; }
if test -d /sys/module/virtio_scsi; then
    until test -b /dev/sda; do sleep 0.1; done
    ln -s sda /dev/vda
fi
test -b /dev/vda || fail "no /dev/vda"
files=$(sed -n 's/.*files=\([0-9]*\).*/\1/p' /proc/cmdline)
case $(cat /proc/cmdline) in
*task=write*)
    mkfs.ext4 -q -F /dev/vda || fail mkfs
    mount -t ext4 /dev/vda /mnt || fail mount
    for i in $(seq ${files:-20}); do
        dd if=/dev/urandom of=/mnt/file$i bs=1M count=10 2>/dev/null || fail "write $i"
    done
    (cd /mnt && md5sum file* >sums) || fail md5sum
    sync || fail sync
    ;;
*task=verify*)
    mount -t ext4 /dev/vda /mnt || fail mount
    (cd /mnt && test $(wc -l <sums) = ${files:-20} && md5sum -c sums) || fail "checksums differ"
    case $(cat /proc/cmdline) in *trim*)
        for i in $(seq 2 ${files:-20}); do rm /mnt/file$i || fail "delete $i"; done
        sync || fail sync
        fstrim -v /mnt || fail fstrim
        ;;
    esac
    ;;
*task=agent*)
    mkfs.ext4 -q -F /dev/vda && mount -t ext4 -o commit=3600 /dev/vda /mnt || fail mount
    # Nothing but a freeze brings the lines to the disk.
    echo 0 >/proc/sys/vm/dirty_writeback_centisecs
    until test -c /dev/vport*p1; do sleep 0.1; done
    qemu-ga --path /dev/vport*p1 --statedir /etc --pidfile /etc/agent.pid || fail qemu-ga &
    while sleep 1; do
        echo $((++line)) >>/mnt/lines || fail "write $line"
        echo "WROTE $line"
    done
    ;;
*task=whole*)
    # The first boot stores secrets in the TPM and a UEFI variable. Each boot tells what it finds.
    mount -t efivarfs none /mnt || fail "no UEFI"
    variable=/mnt/Secret-5ee9f500-0000-4000-8000-000000000001 index=01500001
    exec 3<>/dev/tpm0
    stamp_of() { head -c 12 /dev/$1 | tr -d '\0 '; }
    if test -z "$(stamp_of vda)"; then
        secret=$(head -c 8 /dev/urandom | xxd -p)
        tpm 012a "" 0000000e${index}000b0002000200000008
        tpm 0137 $index 0008${secret}0000
        echo 07000000$secret | xxd -r -p >/variable && dd if=/variable of=$variable || fail variable
    fi
    tpm 014e $index 00080000
    echo "SECRETS ${answer:32:16} $(cat $variable | xxd -p | cut -c 9-) ."
    n=$(stamp_of vda)
    echo "STAMPS $n $(stamp_of vdb) ."
    # At every instant, vdb has the number that vda has, or the one before.
    while n=$((n + 1)); do
        for disk in vda vdb; do
            printf %12d $n | dd of=/dev/$disk conv=fsync status=none || fail "write $disk"
            sleep 0.1
        done
        echo "STAMPED $n ."
    done
    ;;
*task=commit*)
    case $(cat /proc/cmdline) in *new*) mkfs.ext4 -q -F /dev/vda || fail mkfs ;; esac
    # A guest that met an error marks its file system; from then on the kernel drops what was
    # deleted and still open, and leaves that to e2fsck, which the start of every system runs.
    case $(cat /proc/cmdline) in *fsck*) e2fsck -f -p /dev/vda; test $? -le 1 || fail fsck ;; esac
    # The journal is replayed by the kernel; after that there is nothing to mend.
    mount -t ext4 /dev/vda /mnt && umount /mnt || fail "mount to replay"
    e2fsck -f -n /dev/vda || fail e2fsck
    mount -t ext4 -o discard,errors=remount-ro /dev/vda /mnt || fail mount
    if test -c /dev/tpm0; then
        exec 3<>/dev/tpm0
        case $(cat /proc/cmdline) in *new*) define_counter; increment_counter ;; esac
        print_counter FOUND
        # Each increment makes the TPM save its state.
        while sleep 0.2; do increment_counter; print_counter COUNTED; done &
    fi
    for name in wal truncate delete; do
        sqlite3 /mnt/$name.db "CREATE TABLE IF NOT EXISTS rows(n INTEGER PRIMARY KEY, payload);
            CREATE TABLE IF NOT EXISTS last(n);
            INSERT INTO last SELECT 0 WHERE NOT EXISTS (SELECT * FROM last);" || fail "make $name"
        found=$(sqlite3 -separator ' ' /mnt/$name.db "PRAGMA integrity_check;
            SELECT (SELECT n FROM last), count(*), coalesce(max(n), 0),
            count(CASE WHEN payload <> $payload THEN 1 END) FROM rows;") || fail "read $name"
        echo "FOUND $name" $found
    done
    commit wal full &
    commit truncate full &
    commit delete extra &
    wait
    while :; do sleep 60; done
    ;;
esac
umount /mnt || fail umount
e2fsck -f -n /dev/vda || fail e2fsck
sync
echo GUEST-DONE
poweroff -f
"""


@dataclass(frozen=True, slots=True)
class ProxmoxDisk:
    """A disk as Proxmox VE attaches it; the defaults are those of its web interface."""

    iothread: bool = True
    discard: bool = False

    def options(self, disk: Path) -> list[str]:
        """Return QEMU's arguments. Proxmox VE's QEMU takes no locks unless it is told to."""
        drive = f"file={disk},format=raw,if=none,id=disk,cache=none,aio=io_uring,file.locking=off"
        zeroes = "discard=on,detect-zeroes=unmap" if self.discard else "detect-zeroes=on"
        return [
            *("-object", "iothread,id=io", "-drive", f"{drive},{zeroes}"),
            *("-device", "virtio-scsi-pci,iothread=io" if self.iothread else "virtio-scsi-pci"),
            *("-device", "scsi-hd,drive=disk"),
        ]


@dataclass(frozen=True, slots=True)
class Guest:
    """Kernel and initramfs, ready to boot.

    Attributes:
        locking: whether QEMU takes file locks.
        proxmox: how the disk is attached instead of virtio-blk.
    """

    kernel: Path
    initramfs: Path
    locking: bool = True
    proxmox: ProxmoxDisk | None = None

    def run(self, disk: Path, task: str, timeout_s: float = 300) -> str:
        """Boot with `disk` as /dev/vda, do a task of `INIT`, and give the console's text.

        What the guest discards is given back to the disk.

        Raises:
            subprocess.TimeoutExpired: the guest neither finished nor failed in time.
        """
        done = subprocess.run(
            self._argv(disk, task),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=timeout_s,
            check=False,
        )
        return done.stdout.decode(errors="replace")

    def boot(self, disk: Path, task: str, console: Path, *options: str) -> subprocess.Popen[bytes]:
        """Boot with `disk` as /dev/vda, to do a task of `INIT`; the console goes to a file."""
        with console.open("wb") as log:
            return subprocess.Popen(
                [*self._argv(disk, task), *options],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _argv(self, disk: Path, task: str) -> list[str]:
        disk_format = "qcow2" if disk.suffix == ".qcow2" else "raw"
        drive = DRIVE if self.locking else f"{DRIVE},file.locking=off"
        virtio = ["-drive", f"file={disk},format={disk_format},if=virtio,{drive}"]
        return [
            *(EMULATOR, *BOARD, "-accel", "tcg,thread=multi", "-m", f"{MEMORY_KIB}k"),
            *("-nodefaults", "-display", "none", "-no-reboot", "-serial", "stdio"),
            *("-kernel", str(self.kernel), "-initrd", str(self.initramfs)),
            *("-append", f"{OPTIONS} task={task}"),
            *(self.proxmox.options(disk) if self.proxmox else virtio),
        ]


def assert_alive(text: str) -> None:
    """Raise AssertionError, with the end of the console's text, if the guest gave up or crashed."""
    # Whole lines only: callers tell failures apart by the rest of the line.
    lines = text.rpartition("\n")[0]
    for sign in ("GUEST-FAILED", "Kernel panic"):
        assert sign not in lines, f"{sign}: {text[-5000:]}"


def control(socket_path: Path, command: str, **arguments: Any) -> Any:
    """Run a command of QEMU's monitor (QMP), on a socket of `-qmp unix:PATH,server=on,wait=off`.

    An argument `max_bandwidth` is QEMU's `max-bandwidth`.

    Raises:
        OSError: QEMU is gone.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(DEADLINE_S)
        connection.connect(str(socket_path))
        with connection.makefile("rw") as stream:
            stream.readline()  # The greeting.
            named = {name.replace("_", "-"): value for name, value in arguments.items()}
            for execute, given in (("qmp_capabilities", {}), (command, named)):
                stream.write(json.dumps({"execute": execute, "arguments": given}) + "\n")
                stream.flush()
                while "return" not in (answer := json.loads(stream.readline() or "null") or {}):
                    if "event" not in answer:
                        raise ConnectionError(f"QEMU to {execute}: {answer}")
    return answer["return"]


def missing_for_guest() -> str:
    """Say why no guest can be run here; empty when it can."""
    for program in (EMULATOR, "cpio", *PROGRAMS):
        if shutil.which(program, path=PATH) is None:
            return f"{program} is not installed"
    return "" if kernel_image() else "no guest kernel: tools/test fetches it"


def kernel_image() -> Path | None:
    """Return the unpacked kernel, or None if tools/test has not fetched it."""
    return next(iter(sorted(KERNEL_DIRECTORY.glob("boot/vmlinuz-*"))), None)


def module_closure(names: Iterable[str]) -> list[Path]:
    """Return module files with what they depend on, dependencies first; built-in ones left out."""
    files = {
        path.name.partition(".")[0].replace("-", "_"): path
        for path in KERNEL_DIRECTORY.rglob("*.ko*")
    }
    ordered: list[Path] = []

    def add(name: str) -> None:
        path = files.get(name.replace("-", "_"))
        if path is None or path in ordered:
            return
        found = re.search(rb"\0depends=([^\0]*)\0", read_module(path))
        for dependency in found[1].decode().split(",") if found else []:
            add(dependency)
        ordered.append(path)

    for name in names:
        add(name)
    return ordered


def read_module(path: Path) -> bytes:
    """Return a module's bytes; Debian 13 compresses them."""
    if path.suffix == ".xz":
        return lzma.decompress(path.read_bytes())
    return path.read_bytes()


def libraries(program: str) -> list[Path]:
    """Return the shared libraries that a program of this machine needs, its loader included."""
    listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=True).stdout
    return [Path(path) for path in re.findall(r"(/\S+)", listed)]


def build_guest(
    directory: Path,
    *,
    locking: bool = True,
    agent: bool = False,
    uefi: bool = False,
    proxmox: ProxmoxDisk | None = None,
) -> Guest:
    """Make the initramfs below `directory`; the task `agent` needs one with `agent`."""
    kernel = kernel_image()
    if kernel is None:
        raise FileNotFoundError(f"no kernel in {KERNEL_DIRECTORY}: run tools/test once")
    root = directory / "root"
    for name in ("bin", "proc", "sys", "dev", "mnt", "modules", "etc"):
        (root / name).mkdir(parents=True)
    (root / "etc" / "mtab").symlink_to("/proc/mounts")
    busybox = shutil.which("busybox") or "/bin/busybox"
    shutil.copy(busybox, root / "bin" / "busybox")
    init = root / "init"
    init.write_text(INIT)
    init.chmod(init.stat().st_mode | stat.S_IXUSR)
    for name in (*PROGRAMS, str(AGENT)) if agent else PROGRAMS:
        program = shutil.which(name, path=PATH)
        if program is None:
            raise FileNotFoundError(f"{name} is not installed")
        shutil.copy(program, root / "bin")
        for library in libraries(program):
            place = root / str(library).lstrip("/")
            place.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, place)
    wanted = (*MODULES, "virtio_scsi", "sd_mod") if proxmox else MODULES
    wanted = (*wanted, "efivarfs") if uefi else wanted
    modules = module_closure((*wanted, "virtio_console") if agent else wanted)
    for path in modules:
        (root / "modules" / f"{path.name.partition('.')[0]}.ko").write_bytes(read_module(path))
    order = "\n".join(f"{path.name.partition('.')[0]}.ko" for path in modules)
    (root / "modules" / "order").write_text(order + "\n")
    initramfs = directory / "initramfs.cpio"
    names = "\n".join(str(path.relative_to(root)) for path in [*sorted(root.rglob("*"))])
    packed = subprocess.run(
        ["cpio", "--quiet", "-o", "-H", "newc"],
        cwd=root,
        input=names.encode(),
        stdout=subprocess.PIPE,
        check=True,
    ).stdout
    # Not compressed: an emulated processor takes 2 s to unpack it.
    initramfs.write_bytes(packed)
    shutil.rmtree(root)
    return Guest(kernel, initramfs, locking, proxmox)
