"""The command line of `sheepctl cluster`."""

from __future__ import annotations

from sheepctl.commandline.command import (
    NODES,
    VDIS_AND_SNAPSHOTS,
    WATCH,
    Area,
    Argument,
    Command,
    flag,
)
from sheepctl.commandline.join import HOST, YES
from sheepctl.commandline.restore import RESTORE


class DefaultSpan(str):
    """A span of `cluster history` that the user has not typed."""


AREA = Area(
    "cluster",
    "health, history and setup of the cluster as a whole",
    Command(
        "init",
        """
        Create a cluster, with this host as the first one.

          sheepctl cluster init 10.0.0.1 10.0.0.2 10.0.0.3 --drive /dev/sdb

        Name the hosts that will run etcd for the cluster's metadata: three, so that
        one may fail, or just this one. All other hosts join later, with the command
        printed at the end. Each step is shown. After a failure, run the command
        again to resume.
        """,
        Argument("hosts", metavar="ADDRESS", nargs="+", help="IP addresses; one is this host's"),
        Argument("--name", default="default", help="cluster name (default: default)"),
        Argument(
            "--etcd-port",
            metavar="PORT",
            type=int,
            default=2379,
            help="where etcd serves programs, on all its hosts (default 2379)",
        ),
        Argument(
            "--etcd-peer-port",
            metavar="PORT",
            type=int,
            help="where its members talk to each other (default: the next port)",
        ),
        *HOST,
        flag("--encrypt", "encrypt this drive and all later ones, with LUKS2", generation=3),
        YES,
        module="cluster_setup",
        asks_cluster=False,
        has_json=False,
    ),
    RESTORE,
    Command(
        "token",
        """
        Add a host: print the command with which it joins.

          sheepctl cluster token

        Run it on that host, with --drive for an empty drive. It is valid for a day,
        for any number of hosts. Keep it secret: anyone who has it can read and write
        all disks.
        """,
        flag("--no-storage", "for hosts that only use disks, and keep no data"),
        module="cluster_setup",
    ),
    Command(
        "key",
        """
        Print or save the cluster key, which seals the cluster's secrets.

          sheepctl cluster key --out /media/stick/cluster.key

        Keep it away from the cluster: you need it if all hosts lose their systems.
        Keep it secret too, since it opens the authority and the backups' keys.
        `sheepctl identity rotate --begin` replaces it, so save it again then.

        Storage hosts and admins get the key by themselves. --install is needed only
        if no running storage daemon has it.

        The key also opens encrypted drives. Health then warns until --saved has read
        a copy of it back.
        """,
        Argument("--out", metavar="FILE", help="write it to a new file that only you can read"),
        Argument("--install", metavar="FILE", help="give this host the saved key; - is stdin"),
        Argument(
            "--saved",
            metavar="FILE",
            generation=1,
            help="check your copy, and record that the key is saved; - is stdin",
        ),
        module="cluster_key",
    ),
    Command(
        "status",
        """
        Show health, nodes, placement groups and counters.

          sheepctl cluster status
          sheepctl cluster status --watch 5

        Findings are listed with causes first. Each ends with its code and subject.
        docs/reference/findings.md explains the codes; see also `alert mute`.

        Exits with 1 if some placement group or cold data is not served. Trouble of
        single disks or mounts also makes the verdict `down`, but exits with 0.
        So a script that watches health should read `verdict` from --json.
        """,
        WATCH,
    ),
    Command(
        "history",
        """
        Show how busy and how full the cluster was, or why a disk was slow.

          sheepctl cluster history              the last hour, by the minute
          sheepctl cluster history day          in steps of 15 minutes
          sheepctl cluster history month        in steps of 6 hours
          sheepctl cluster history --disk vm1   when vm1 waited, and for what
          sheepctl cluster history week --top   all drives; the slowest and busiest disks
          sheepctl cluster history --node 3 --since 12h --until 8h

        Without options, it shows the requests and latency of all disks together,
        recovery traffic, and the space on all nodes. That history is kept in etcd.

        The history of single disks and drives is kept on the drives of three hosts:
        by the minute for a day, and by the quarter hour for a week.
        """,
        Argument(
            "span",
            nargs="?",
            choices=("hour", "day", "week", "month"),
            default=DefaultSpan("hour"),
            help="how far to look back (default: an hour; with --disk, --node or --top a day)",
        ),
        Argument(
            "--disk",
            metavar="VDI",
            help="show when this disk was slow, and for which drive or neighbour it waited",
            completer=VDIS_AND_SNAPSHOTS,
            generation=5,
        ),
        Argument(
            "--node",
            metavar="NODE",
            help="show one drive, by its number in `sheepctl drive list`",
            completer=NODES,
            generation=5,
        ),
        flag("--top", "list the drives, and the slowest and busiest disks", generation=5),
        Argument(
            "--since",
            metavar="TIME",
            help="with --disk, --node or --top, instead of a span: 12h, 22:00, or a date",
            generation=5,
        ),
        Argument(
            "--until", metavar="TIME", help="where that time ends (default: now)", generation=5
        ),
        module="cluster_history",
    ),
    Command(
        "check",
        """
        Check that the disks' maps and the stored objects agree.

          sheepctl cluster check
          sheepctl cluster check --repair

        Finds objects that a map names but no node has, and objects that no map
        names. Disks may be in use meanwhile. Exits with 1 if something is found.

        It also lists the newer copies that nodes put in quarantine when they
        returned late from an outage. These probably hold unflushed writes. With
        --repair, --keep current deletes them, and --keep quarantined restores them.

        A node that returns after an accepted loss keeps its flushed data there too.
        --keep newest restores it in the disks that you name, except in objects that
        were written since. Do not name a disk that you have restored since the loss.
        """,
        flag("--repair", "delete data that belongs to no disk or snapshot; restore missing copies"),
        Argument("--keep", metavar="SIDE", help="current, newest or quarantined"),
        Argument(
            "--disk",
            metavar="VDI",
            action="append",
            help="apply --keep only to this disk and its snapshots; may be repeated",
            generation=1,
        ),
        flag("--yes", "do not ask", generation=1),
    ),
    Command(
        "recovery",
        """
        Show how far lost copies are rebuilt, or limit the speed of that.

          sheepctl cluster recovery                    progress and limits
          sheepctl cluster recovery --watch            until it is done
          sheepctl cluster recovery --bandwidth 100M   100 MiB/s for each node
          sheepctl cluster recovery --bandwidth unlimited --parallel 8
          sheepctl cluster recovery --pause            until --resume
          sheepctl cluster recovery --out-after 30m

        Nodes copy the data that they lack. They slow down by themselves when
        clients are busy. Set a limit if that is not enough. It applies to all nodes
        immediately, until you change it.
        """,
        Argument(
            "--parallel", metavar="N", type=int, help="objects a node copies at once (default 4)"
        ),
        Argument("--bandwidth", metavar="SIZE", help="per second and node, or 'unlimited'"),
        Argument(
            "--out-after",
            metavar="TIME",
            help="give up a node after this time (default 10m)",
        ),
        Argument(
            "--peer-wait", metavar="TIME", help="wait for nodes after a total outage (default 1m)"
        ),
        flag("--pause", "stop copying, except for groups that take no writes"),
        flag("--resume", "resume copying"),
        flag("--watch", "show it every 2 seconds until it is done"),
    ),
    Command(
        "copies",
        """
        Show or set how many copies new disks get by default.

          sheepctl cluster copies
          sheepctl cluster copies 2     for a site with two storage hosts

        It is 3 at first, and also applies to files that are created in a mount.
        Clones and restored backups have the copies of their source. Existing
        disks keep theirs; change those with: sheepctl vdi copies
        """,
        Argument("copies", metavar="N", nargs="?", type=int, help="1 to 5"),
    ),
    Command(
        "groups",
        """
        Show or raise the number of placement groups.

          sheepctl cluster groups
          sheepctl cluster groups 1024          double them until there are so many
          sheepctl cluster groups --auto off    do not split them as the cluster grows

        More groups fill the nodes more evenly. Groups never merge, and after the
        first split older versions of sheepfs are refused.
        """,
        Argument(
            "count",
            metavar="N",
            nargs="?",
            type=int,
            help="the minimum number of groups in each pool",
        ),
        Argument(
            "--copies", metavar="N", type=int, help="only in the pool with this number of copies"
        ),
        Argument("--auto", choices=("on", "off"), help="split as the cluster grows (initially on)"),
        module="cluster_groups",
    ),
    Command(
        "hot-class",
        """
        Show or set which drives hold the disks that have no class.

          sheepctl cluster hot-class
          sheepctl cluster hot-class ssd     move those disks to SSDs
          sheepctl cluster hot-class any     use all nodes (the initial state)

        Check the classes in `sheepctl node list` first. Refused if the class has too
        few zones or too little room, or if a storage daemon is too old. If nodes of
        the class fail and too few are left, others stand in.
        """,
        Argument("device_class", nargs="?", choices=("ssd", "hdd", "any")),
    ),
    Command(
        "security",
        """
        Show or change the use of certificates and of encrypted drives.

          sheepctl cluster security
          sheepctl cluster security --require      require certificates
          sheepctl cluster security --open         do not (the initial state)
          sheepctl cluster security --limit-etcd   restrict etcd access by role
          sheepctl cluster security --encrypt      encrypt all new drives

        A running cluster can switch to certificates. Give each host one (sheepctl
        identity) and set it in /etc/default/sheepfs. Restart the storage daemons one
        at a time, then the mounts. Their traffic is now encrypted. Once this command
        lists no more programs, use --require.

        Without --limit-etcd, any certificate has full access to etcd. With it, etcd
        accepts only those in `sheepctl identity list`. That also locks out other
        programs that use this etcd.

        --encrypt cannot be undone. The drives that the cluster has already stay plain
        until `sheepctl drive encrypt` converts them.
        """,
        flag("--require", "refuse programs without a certificate; fails while there are any"),
        flag("--open", "let programs without a certificate do everything"),
        flag("--limit-etcd", "give each certificate only the etcd access that its role needs"),
        flag("--encrypt", "encrypt each drive that is added from now on", generation=1),
        flag("--force", "do it even if that locks out unlisted or uncertified programs"),
    ),
    Command(
        "upgrade",
        """
        Guide an upgrade by hand; host restart does it by itself.

          sheepctl cluster upgrade

        You restart one host at a time, while VMs keep running. Usually it is easier to
        run `sheepctl host restart` on each host.

        Install the new version here first. This command names the next host as soon
        as the cluster can spare it, and continues once its storage daemons are back
        with the new version. Ctrl-C is safe at any time. Releases from 0.3 on work
        side by side, so there is no hurry. For earlier ones, see docs/operation/upgrade.md.

        With certificates, run it again once all mounts and services are restarted. It
        then seals the secrets in etcd, which releases up to 0.4 cannot read.
        """,
        module="cluster_upgrade",
    ),
    Command(
        "damage",
        """
        List the disks, snapshots and byte ranges that are damaged.

          sheepctl cluster damage          what nodes have found, and what is missing
          sheepctl cluster damage --deep   read all data first

        Clones and the trash are included. A block that one copy can still supply
        is not listed: it is repaired. Exits with 1 if it finds damage, or if a node
        does not answer.

        What an accepted loss may have changed is listed until you dismiss it.
        """,
        flag("--dismiss", "forget the accepted losses, and free what was kept to undo them"),
        flag("--yes", "do not ask"),
        flag("--deep", "read all data, to find damage that nobody has noticed"),
        flag("--accept-outdated", "allow reads of outdated data, which may lack flushed writes"),
        module="cluster_damage",
    ),
    Command(
        "recover",
        """
        Give up the data that only lost nodes have, and go on without it.

          sheepctl cluster recover                      what would be lost?
          sheepctl cluster recover --accept-loss        continue; asks first
          sheepctl cluster recover --accept-loss --yes  does not ask

        A placement group whose nodes are all down waits for one of them, and so
        does a stripe of a cold pool with too few nodes left. This command shows
        these nodes, and what each disk and snapshot would lose without them. It
        changes nothing, and exits with 1 if a group or a stripe waits.

        With --accept-loss the groups continue with the newest data that is left.
        Lost data reads as an I/O error. Where a disk's map is old, later writes
        read as older data or zeros. If a lost node returns before you remove it,
        sheepctl cluster check offers its data back.
        """,
        flag("--accept-loss", "give up data that exists only on nodes that are down"),
        flag("--yes", "do not ask"),
        module="cluster_recover",
    ),
)
