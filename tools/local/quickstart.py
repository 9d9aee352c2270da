"""The options of `tools/quickstart`.

usage: tools/quickstart [--dir DIR] [--mount DIR] [--secure] [--ebs] [--console] [--detach | --stop]

Starts etcd, three storage daemons and a mount on this machine, and makes a first virtual disk.
Runs until Ctrl-C. Data stays in --dir: the next run finds it again.

  --dir DIR    where data, logs and pid files are kept (default: ./.sheepfs)
  --mount DIR  where the disks are shown as files (default: ./mnt)
  --secure     use certificates and encrypt all traffic (choose on the first run)
  --ebs        also serve the Amazon EBS API
  --console    also run the web console, the scheduler and alerts; print how to log in
  --detach     start, then return; everything keeps running
  --stop       stop all processes and mounts of --dir; the data is kept
"""

from __future__ import annotations

import argparse
import sys

from sheepctl.__main__ import main as sheepctl


def main() -> int:
    """Entry point."""
    usage, _, text = (__doc__ or "").partition("\n\n")[2].partition("\n\n")
    parser = argparse.ArgumentParser(
        prog="tools/quickstart",
        usage=usage.removeprefix("usage: "),
        description=text,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )
    parser.add_argument("-h", "--help", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--dir", help=argparse.SUPPRESS)
    parser.add_argument("--secure", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--ebs", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--console", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--mount", help=argparse.SUPPRESS)
    how = parser.add_mutually_exclusive_group()
    how.add_argument("--detach", action="store_true", help=argparse.SUPPRESS)
    how.add_argument("--stop", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.help:
        print(f"{usage}\n\n{text}", end="")
        return 0
    return sheepctl(["quickstart", *sys.argv[1:]])


if __name__ == "__main__":
    sys.exit(main())
