"""Where things are on a Debian host."""

from __future__ import annotations

from pathlib import Path


class Paths:
    """All files and directories of a host that sheephost uses.

    Args:
        root: they all lie below it. Only tests choose another one.

    Attributes:
        new_authority: has a new cluster's authority until etcd runs.
        first_place: the data directory of the first drive. The others lie beside it.
        hidden_dirs: from the services, by ProtectHome and PrivateTmp.
        unit_dirs: where systemd finds units: first the administrator's, then those of packages.
        runtime_units: exists if systemd has booted the host. Source: sd_booted(3).
        boot_key_dirs: where the boot looks for NAME.key if a line of crypttab names no key file.
        temporary_mounts: how their paths begin. A command that is killed may leave one behind.
        following: exists while sheepfs-follow.service copies changes of the metadata.
        setup_lock: keeps other commands from choosing directories and ports meanwhile.
        restart_lock: is not `setup_lock`, because a restart may wait for a `drive replace`.
    """

    def __init__(self, root: Path = Path("/")) -> None:
        self.root = root

        self.settings_dir = root / "etc/default"
        self.settings_file = root / "etc/default/sheepfs"
        self.identity_dir = root / "etc/sheepfs/identity"
        self.new_authority = root / "etc/sheepfs/authority"
        self.first_place = root / "var/lib/sheepfs/disk1"
        self.exports_dir = root / "var/lib/sheepfs-metadata"
        self.alerts_dir = root / "var/lib/sheepfs-alerts"
        self.etcd_settings = root / "etc/default/etcd"
        self.etcd_data = root / "var/lib/etcd/default"

        self.hidden_dirs = [root / top for top in ("home", "root", "run/user", "tmp", "var/tmp")]
        self.unit_dirs = [root / top / "systemd/system" for top in ("etc", "usr/lib", "lib")]
        self.local_units = self.unit_dirs[0]
        self.runtime_units = root / "run/systemd/system"
        self.upkeep_drop_in = self.local_units / "sheepfs-upkeep.service.d/encrypted-drives.conf"
        self.machine_id = root / "etc/machine-id"
        self.apt_lock = root / "var/lib/dpkg/lock-frontend"

        self.fstab = root / "etc/fstab"
        self.crypttab = root / "etc/crypttab"
        self.drive_keys = root / "etc/sheepfs/drive-keys"
        self.boot_key_dirs = [root / top / "cryptsetup-keys.d" for top in ("etc", "run")]
        self.dev = root / "dev"
        self.mapper = root / "dev/mapper"
        self.sysfs = root / "sys"
        self.proc = root / "proc"

        self.temporary_mounts = root / "run/sheepctl-"
        self.following = root / "run/sheepfs-follow/following"
        self.trial_log = root / "run/sheepctl-trial.log"
        self.setup_lock = root / "run/sheepctl-setup.lock"
        self.restart_lock = root / "run/sheepctl-restart.lock"
        self.encrypt_lock = root / "run/sheepctl-encrypt.lock"

    def enabled_units(self, *patterns: str) -> set[str]:
        """Return the units with such names that have a link which starts them at boot."""
        return {link.name for each in patterns for link in self.local_units.glob(f"*.wants/{each}")}

    def unit_files(self, name: str) -> list[Path]:
        """Return the files with this name in `unit_dirs`, the one that systemd uses first."""
        return [top / name for top in self.unit_dirs if (top / name).exists()]
