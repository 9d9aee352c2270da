"""The command line of `sheepctl units`."""

from __future__ import annotations

from sheepctl.commandline.command import Argument, Command, files

AREA = Command(
    "units",
    """
    Install the systemd units of an installation made with pip.

      sheepctl units
      sheepctl units /tmp/units        only write them there, to read them

    The units run the programs of this installation. Nothing is enabled or
    started. Run it again after an upgrade; it replaces the files, so keep your
    own changes in drop-ins. The Debian packages bring their own units.
    """,
    Argument(
        "directory",
        metavar="DIR",
        nargs="?",
        help="default: /etc/systemd/system, and systemd reloads",
        completer=files,
    ),
    asks_cluster=False,
)
