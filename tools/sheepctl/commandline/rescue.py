"""The command line of `sheepctl rescue`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, data_directories, files, flag

AREA = Command(
    "rescue",
    """
    Rebuild a disk from data directories alone, without a cluster.

      sheepctl rescue --list --data /mnt/disk1 /mnt/disk2
      sheepctl rescue 0x413 --out vm1.img --data /mnt/disk1 /mnt/disk2
      sheepctl rescue vm1 --metadata etcd.json --out vm1.img --data /mnt/disk1
      sheepctl rescue vm1@daily --metadata etcd.json --out a.img --data /mnt/disk1

    Needs neither etcd nor storage daemons. Give the directories of all nodes:
    one alone may be stale. They are not changed, and no daemon may have them
    open.

    The newest good copy of each object is used. A damaged block is taken from
    any good copy. Data that no directory has becomes a hole in FILE and is
    listed; then the exit code is 1.

    MAP is a number that --list shows. Names and exact sizes need a metadata
    export: see sheepctl metadata export
    """,
    Argument(
        "what", metavar="NAME|MAP", nargs="?", help="a disk, a snapshot, or the number of a map"
    ),
    data_directories("all available data directories"),
    flag("--list", "show what can be rescued"),
    Argument("--metadata", metavar="FILE", help="an export of the metadata", completer=files),
    Argument("--out", metavar="FILE", help="the new image (raw, sparse)", completer=files),
    flag("--force", "replace FILE if it exists"),
    asks_cluster=False,
)
