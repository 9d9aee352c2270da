"""The command line of `sheepctl metadata`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, data_directories, files, flag
from sheepctl.commandline.join import DRY_RUN, YES
from sheepctl.commandline.restore import ADOPT, FETCH

DATA = data_directories("data directories to compare with")
_REPAIR = (DRY_RUN, YES, flag("--accept-loss", "go on even if this gives up newer changes"))

AREA = Area(
    "metadata",
    "repair etcd, and back up or restore the metadata in it",
    Command(
        "status",
        """
        After trouble with etcd, show what is left and what to run next.

          sheepctl metadata status
          sheepctl metadata status --json

        It compares etcd, this host's member and this host's copies with what
        the nodes have seen, and changes nothing. Run it again after each step.
        The exit code is 1 while a step is left.
        """,
        module="metadata_status",
    ),
    Command(
        "export",
        """
        Save the cluster's metadata from etcd to a file.

          sheepctl metadata export /backup/etcd.json --force
          sheepctl metadata export - | gzip > etcd.json.gz

        The file has names, snapshots, nodes and the cluster map, but no data.
        It is safe to run at any time. Run it often: later changes are not in it.
        """,
        Argument("file", metavar="FILE", help="the new file, or - (stdout)", completer=files),
        flag("--force", "replace FILE if it exists"),
    ),
    Command(
        "backup",
        """
        Add an export of the metadata to those of the last week.

          sheepctl metadata backup
          sheepctl metadata backup /backup/sheepfs --json
          sheepctl metadata backup --off

        Without DIR, a copy also goes to each of this host's drives and to each
        backup target. Its secrets are encrypted with the cluster key. The
        export does not count if all drives or all targets fail.

        Hosts run this hourly (sheepfs-export.timer). After the first
        run, health warns if no host has made an export for three hours. The
        last export before etcd lost data is pinned, and stays longer.
        """,
        Argument(
            "directory",
            metavar="DIR",
            nargs="?",
            help="where to keep them (default: /var/lib/sheepfs-metadata)",
            completer=files,
        ),
        flag("--off", "export nothing, and end health's warning until the next run"),
    ),
    Command(
        "follow",
        """
        Copy each change of the metadata to this host's drives.

          sheepctl metadata follow

        Hosts run this as sheepfs-follow.service. Every five seconds, it adds
        what has changed to the newest export of `metadata backup`. It pauses
        after `metadata backup --off`.
        """,
        module="metadata_follow",
    ),
    FETCH,
    Command(
        "import",
        """
        Restore an exported cluster into an etcd that lost it.

          sheepctl metadata import /backup/etcd.json
          sheepctl metadata import /backup/etcd.json --data /srv/disk1 /srv/disk2
          sheepctl --cluster prod metadata import - < etcd.json

        Stop all storage daemons first, and start them afterwards. They keep
        their data directories. A cluster of that name in etcd is never changed.
        If the import is interrupted, run it again: no daemon starts before it
        is complete. With --data, an export that is older than the data is
        refused.
        """,
        Argument("file", metavar="FILE", help="an export, or - (stdin)", completer=files),
        DATA,
    ),
    Command(
        "rejoin",
        """
        Replace this host's member of etcd, if its data is lost or damaged.

          sheepctl metadata rejoin --dry-run
          sheepctl metadata rejoin

        The new member gets its data from the other hosts, where etcd must work.
        The old data is set aside, and VMs keep running. A member that works and
        agrees with the others is left alone. If the command is interrupted, run
        it again.

        After a mistaken recovery, this host may be on another timeline than the
        cluster. Then shut its VMs down. With --accept-loss, the command gives up
        what was written here, and the drives resync from the other hosts.
        """,
        *_REPAIR,
        module="metadata_members",
    ),
    Command(
        "recover",
        """
        Continue with this host's member alone, after most of etcd is lost.

          sheepctl metadata recover --dry-run
          sheepctl metadata recover --lost 10.0.0.2 10.0.0.3

        Bring the other members back instead, if you can. Never use this while
        they may be running behind a broken network: both sides would go on.

        The command first tries a copy of this member's data, and asks the nodes
        whether it is current. If it is interrupted, run it again. Afterwards,
        run `sheepctl metadata rejoin` on the other hosts, or replace them.
        """,
        Argument(
            "--lost",
            metavar="ADDRESS",
            nargs="+",
            action="extend",
            default=[],
            help="all other hosts of etcd; you have checked that it runs on none",
        ),
        *_REPAIR,
        module="metadata_members",
    ),
    Command(
        "accept",
        """
        Continue with an etcd that was restored from older data.

          sheepctl metadata accept --data /srv/disk1 /srv/disk2
          sheepctl metadata accept              shows what it means, and asks
          sheepctl metadata accept --yes --json

        Storage daemons refuse an etcd older than what they have seen. Use
        this command if you cannot bring back the newer etcd data. Disks and
        snapshots made since then lose their names. See what they are with
        --data. `sheepctl metadata adopt` brings them back afterwards.

        Stop all storage daemons first. Afterwards restart them and all mounts.
        """,
        DATA,
        flag("--yes", "do not ask"),
    ),
    Command(
        "resume",
        """
        After a restore, serve without the nodes that are lost.

          sheepctl metadata resume
          sheepctl metadata resume --yes --json

        After an import or accept, nothing is served until most nodes have
        started: any of them may have a newer cluster map. Start them if you
        possibly can. Without them, outdated copies may count as current.
        """,
        flag("--yes", "do not ask"),
    ),
    ADOPT,
    Command(
        "release",
        """
        After a restore, let the nodes free unused data again.

          sheepctl metadata release             says why it is held, and asks
          sheepctl metadata release --yes --json

        After an import or accept, nodes delete nothing: data that looks unused
        may belong to what the metadata lacks. First start or remove every node,
        run `sheepctl metadata adopt`, and look through the trash.
        Afterwards, `sheepctl rescue` may no longer be able to rebuild them.
        """,
        DRY_RUN,
        flag("--yes", "do not ask"),
        flag("--accept-loss", "give up the data that is not adopted"),
    ),
    Command(
        "compact",
        """
        Make room in an etcd that is full, or nearly.

          sheepctl metadata compact
          sheepctl metadata compact --json

        Drops etcd's old revisions, shrinks each member's file, and clears the
        alarm NOSPACE. All keys keep their values, and VMs go on. Other users of
        the same etcd lose its history, too.
        """,
    ),
)
