"""The whole command line of sheepctl."""

from __future__ import annotations

import argparse
from collections.abc import Container, Sequence

from sheepctl.commandline import (
    alert,
    backup,
    cluster,
    cold,
    completion,
    console,
    drive,
    ebs,
    events,
    host,
    identity,
    inspect,
    join,
    leave,
    man,
    metadata,
    node,
    object,
    quickstart,
    quota,
    report,
    rescue,
    schedule,
    scrub,
    snapshot,
    status,
    top,
    trash,
    units,
    vdi,
    vm,
)
from sheepctl.commandline.command import Area, where
from sheepfs.service import Parser, add_version

AREAS = (
    *(quickstart, status, cluster, join, leave, host, drive, node, scrub, top, events),
    *(vdi, object, snapshot, trash, quota, cold, backup, schedule, vm, alert),
    *(console, ebs, identity, metadata, inspect, rescue, report, units, completion, man),
)
DESCRIPTION = "Administer a sheepfs cluster: disks, snapshots, the trash, the cluster itself."
EPILOG = """\
examples:
  sheepctl cluster status                  is all well?
  sheepctl top                             load and latency
  sheepctl events                          what happened last night?
  sheepctl vdi create vm1 20G              the mount shows it as vm1.raw
  sheepctl vdi resize vm1 40G
  sheepctl vdi snapshot vm1 --tag daily
  sheepctl snapshot list vm1               its snapshots
  sheepctl vdi delete vm1                  into the trash, for an hour
  sheepctl trash restore vm1               and back
  sheepctl metadata backup                 in case etcd is lost

names:
  vm1 means the disk vm1.raw.
  vm1@daily means its snapshot daily. In the mount that is vm1@daily.raw.
  vol-0… and snap-0…, the ids of the Amazon EBS API, work as names, too.

environment:
  SHEEPFS_ETCD      where etcd is, as --etcd     (default 127.0.0.1:2379)
  SHEEPFS_CLUSTER   which cluster, as --cluster  (default: default)
  SHEEPFS_IDENTITY  directory with a certificate, as --identity  (default: none)
  Where SHEEPFS_ETCD is not set, /etc/default/sheepfs sets all of them.

exit status:
  0    done
  1    failed, or found a problem
  2    wrong usage
  130  interrupted
"""


def build_parser(words: Container[str] = ()) -> argparse.ArgumentParser:
    """Return the whole command line; if `words` name areas, the others stay empty, to save time."""
    parser: argparse.ArgumentParser = Parser(
        prog="sheepctl",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[where(defaults=True)],
    )
    add_version(parser)
    commands = parser.add_subparsers(dest="area", metavar="COMMAND", required=True)
    areas = [module.AREA for module in AREAS]
    named = [area for area in areas if isinstance(area, Area) and area.is_among(words)]
    for area in areas:
        if named and isinstance(area, Area):
            area.add_to(commands, is_empty=area not in named)
        else:
            area.add_to(commands)
    return parser


def parse(parser: argparse.ArgumentParser, words: Sequence[str]) -> argparse.Namespace:
    """Parse like `parse_args`, but let options stand before and between a command's `names`."""
    arguments, rest = parser.parse_known_args(words)
    takes_names = isinstance(getattr(arguments, "names", None), list)
    if takes_names and not any(word.startswith("-") for word in rest):
        arguments.names = [*arguments.names, *rest]
    elif _is_late_tag(arguments, rest):
        arguments.tag = rest[-1]
    elif rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return arguments


def _is_late_tag(arguments: argparse.Namespace, rest: Sequence[str]) -> bool:
    """In `vdi rollback vm1 --json daily`, argparse gives up on the optional tag at the option."""
    lacks_tag = getattr(arguments, "verb", "") == "rollback" and arguments.tag is None
    is_one = len(rest) == 1 + ("--" in rest)
    return lacks_tag and is_one and not rest[-1].startswith("-")
