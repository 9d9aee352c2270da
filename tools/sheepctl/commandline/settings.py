"""The command line of `sheepctl settings`."""

from __future__ import annotations

from sheepctl.commandline.command import Command

AREA = Command(
    "settings",
    """
    List the cluster's settings, and the command that changes each.

      sheepctl settings
      sheepctl settings --json

    DEFAULT is the value of a setting that was never changed. `sheepctl cluster
    init` changes some: it requires certificates, for example.

    Settings of one disk, folder or node are not listed. Each host has its own
    in /etc/default/sheepfs: see docs/reference/settings.md.
    """,
)
