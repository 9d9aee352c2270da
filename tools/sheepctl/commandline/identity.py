"""The command line of `sheepctl identity`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, files, flag

_AUTHORITY = Argument(
    "--authority",
    metavar="DIR",
    completer=files,
    help="directory from `sheepctl identity authority` (default: the authority in etcd)",
)
_OWN = "certificate directory (default: this host's)"

AREA = Area(
    "identity",
    "certificates that authenticate the programs of a cluster",
    Command(
        "authority",
        """
        Create a certificate authority for a cluster that has none.

          sheepctl identity authority /root/sheepfs-authority

        It signs the certificates of all programs. Whoever has its key can
        impersonate anyone. `sheepctl cluster init` creates one automatically.
        """,
        Argument("directory", metavar="DIR", completer=files, help="must not hold an authority"),
        asks_cluster=False,
    ),
    Command(
        "adopt",
        """
        Store the cluster's authority in etcd.

          sheepctl identity adopt /root/sheepfs-authority

        From then on certificates renew themselves, and hosts join with tokens.
        Keep a copy of the directory away from the cluster, in case etcd loses its data.
        """,
        Argument("directory", metavar="DIR", completer=files, help="holds the authority"),
    ),
    Command(
        "save",
        """
        Back up the cluster's authority, in case etcd is lost.

          sheepctl identity save /backup/authority

        Metadata exports do not include it, and without it no certificate can be
        renewed after an import. Whoever has the copy can impersonate anyone.
        """,
        Argument("directory", metavar="DIR", completer=files, help="must not hold an authority"),
    ),
    Command(
        "issue",
        """
        Issue a certificate for a host.

          sheepctl identity issue monitor prometheus
          sheepctl identity issue node host1 --address 10.0.0.1 \\
              --authority /root/sheepfs-authority

        Hosts that join get one automatically; this command is for other cases. It
        writes the directory NAME, or --to. Copy that to where it is needed and point
        SHEEPFS_IDENTITY at it. All programs of a host can share one certificate with
        the role node. The other roles:

          mount     reads and writes disks
          admin     likewise, and repairs
          monitor   reads the cluster's status
        """,
        Argument("role", choices=["node", "mount", "admin", "monitor"]),
        Argument("name", metavar="NAME", help="its owner, usually a host name"),
        _AUTHORITY,
        Argument("--to", metavar="DIR", completer=files, help="where to write it (default NAME)"),
        Argument(
            "--address",
            metavar="ADDRESS",
            action="append",
            default=[],
            help="address of the host's etcd, if that also uses the certificate; repeat for"
            " each address",
        ),
        Argument(
            "--days",
            type=int,
            default=365,
            help="lifetime (default 365); shorter admin certificates are not renewed",
        ),
    ),
    Command(
        "renew",
        """
        Renew a certificate, once a third of its year is left.

          sheepctl identity renew
          sheepctl identity renew --force

        Hosts that joined do this automatically. Programs pick up the new one. If
        `sheepctl identity rotate` is waiting for this certificate, it is renewed at
        once, and its owner then trusts the new authority. `sheepctl cluster status`
        warns a month before a certificate expires.

        If it has expired, root can still renew it on a host that keeps metadata:
        the authority is then read from etcd's files. Other hosts join again.
        """,
        Argument("directory", metavar="DIR", nargs="?", completer=files, help=_OWN),
        _AUTHORITY,
        Argument(
            "--etcd-data",
            generation=1,
            metavar="DIR",
            completer=files,
            help="etcd's data, for an expired certificate (default /var/lib/etcd/default)",
        ),
        flag("--force", "renew it now"),
    ),
    Command(
        "rotate",
        """
        Replace the cluster's authority, without downtime.

          sheepctl identity rotate --begin
          sheepctl identity rotate

        Use this if the authority expires soon or its key may have leaked. There are
        three steps: all hosts also trust the new authority; all get a certificate
        from it; old certificates are refused. A step begins when all have finished
        the one before. --begin also replaces the cluster key, so revoke a stolen host
        first, and save the new key afterwards (`sheepctl cluster key`).

        Hosts that joined do this automatically within a few days. To do it now, run
        `sheepctl host upkeep` on each host, once per step. Without --begin this
        command shows what the current step is waiting for.
        """,
        flag("--begin", "create a new authority, unless a rotation is in progress"),
    ),
    Command(
        "list",
        """
        Show who has a certificate.

          sheepctl identity list
        """,
    ),
    Command(
        "revoke",
        """
        Revoke a certificate.

          sheepctl identity revoke host4

        For a host that is gone or compromised. Storage daemons close its
        connections, and so does etcd after `cluster security --limit-etcd`. To use
        its disks elsewhere, run `sheepctl vdi unlock VDI --force`. The host can join
        again with a new token.
        """,
        Argument("who", metavar="NAME|ID", help="as `sheepctl identity list` shows it"),
    ),
    Command(
        "show",
        """
        Show a certificate's owner and expiry date.

          sheepctl identity show
          sheepctl identity show /etc/sheepfs/identity
        """,
        Argument("directory", metavar="DIR", nargs="?", completer=files, help=_OWN),
    ),
)
