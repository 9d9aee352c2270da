"""The command line of `sheepctl alert`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, files, flag, seconds
from sheepfs.core.addresses import socket_address
from sheepfs.runtime.service import argument_type

RECEIVERS = existing("alert list --names")
CODE = Argument("code", metavar="CODE", help="the finding's code, such as node-down")
SUBJECT = Argument(
    "subject", metavar="SUBJECT", nargs="?", default="", help="such as a node's id (default: all)"
)

AREA = Area(
    "alert",
    "alerts by mail and webhook",
    Command(
        "add",
        """
        Add a receiver of alerts.

          sheepctl alert add 'mailtos://USER:PASSWORD@example.com?to=ops@example.com'
          sheepctl alert add https://example.com/hook --name pager
          sheepctl alert add - < file

        URL is a JSON webhook (http://, https://) or any URL of the apprise library:
        mailto://, slack://, ntfy:// and many more. With `-` it is read from standard
        input, which keeps its password out of the shell's history and the process list.

        For mail, mailtos:// uses TLS and mailto:// does not. If the mail server has
        another name than the domain, add it to the URL: &smtp=mail.example.com

        Alerts are sent once you enable the service sheepfs-alerts, best on each
        host. Try the URL with `sheepctl alert test`.
        """,
        Argument("url", metavar="URL", help="where alerts go, or - for standard input"),
        Argument("--name", metavar="NAME", help="its name (default: mail, webhook, slack, …)"),
    ),
    Command(
        "list",
        """
        List receivers, open alerts, mutes and the hosts that send.

          sheepctl alert list

        URLs are shown without their passwords, paths and options.
        """,
        flag("--names", "only the names of the receivers, one a line"),
    ),
    Command(
        "remove",
        """
        Remove a receiver.

          sheepctl alert remove pager
        """,
        Argument("name", metavar="NAME", completer=RECEIVERS),
    ),
    Command(
        "test",
        """
        Send a test message from this host.

          sheepctl alert test
          sheepctl alert test pager

        The exit status is 1 if a delivery fails.
        """,
        Argument("name", metavar="NAME", nargs="?", help="default: all", completer=RECEIVERS),
    ),
    Command(
        "mute",
        """
        Send no alerts about a finding for a time.

          sheepctl alert mute drive-failed 3 --for 2d
          sheepctl alert mute node-maintenance --for 4h

        `sheepctl cluster status` shows each finding's code and subject in brackets.
        You can mute a finding before it appears. The status still lists it, and the
        verdict does not change. The mute ends early if the finding gets much worse.
        """,
        CODE,
        SUBJECT,
        Argument(
            "--for", dest="duration", metavar="TIME", required=True, help="how long, up to 365d"
        ),
    ),
    Command(
        "unmute",
        """
        End a mute early.

          sheepctl alert unmute drive-failed 3
        """,
        CODE,
        SUBJECT,
    ),
    Command(
        "serve",
        """
        Watch the cluster and send alerts, until stopped.

          sheepctl alert serve --state-directory /var/lib/sheepfs-alerts

        Usually systemd runs it: systemctl enable --now sheepfs-alerts. Run it on two or
        more hosts; one of them sends for the cluster. It reports changes of health,
        failed and overdue backups, and an outage of etcd, and again when they are
        resolved. With --json the log is JSON.
        """,
        Argument(
            "--delay",
            metavar="TIME",
            type=seconds(1),
            default=30.0,
            help="report only changes that last this long (default: 30s)",
        ),
        Argument(
            "--state-directory",
            metavar="DIR",
            completer=files,
            help="keeps the receivers, for a start while etcd is down"
            " (default: STATE_DIRECTORY, or none)",
        ),
        Argument(
            "--metrics",
            metavar="ADDR:PORT",
            type=argument_type(lambda text: text and socket_address(text, "address")),
            help="serve health as Prometheus metrics at this address (default: off)",
        ),
        Argument("-v", "--verbose", action="store_true", help="log everything"),
    ),
)
