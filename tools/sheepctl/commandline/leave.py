"""The command line of `sheepctl leave`."""

from __future__ import annotations

from sheepctl.commandline.command import Command
from sheepctl.commandline.join import ACCEPT_LOSS, DRY_RUN, YES

AREA = Command(
    "leave",
    """
    Move this host's data away, and remove it from the cluster.

      sheepctl leave --dry-run
      sheepctl leave

    First its data moves to other hosts, which may take hours; disks in use
    elsewhere are not affected. Then its services stop and the cluster forgets
    it. Each step is shown. After a failure, run the command again to resume.

    It refuses, and says what to do, if programs have disks open here, if too few
    hosts or too little space would be left for the copies, or if another host
    must take over the metadata first. Otherwise it asks. A script needs --yes
    only if copies are given up, or the cluster would survive fewer failures.

    The host's drives are not erased: `sheepctl host reset` does that afterwards.
    For a dead host, see `sheepctl host remove`.
    """,
    DRY_RUN,
    YES,
    ACCEPT_LOSS,
)
