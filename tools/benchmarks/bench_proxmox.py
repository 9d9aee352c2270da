"""Measure how long the plugin of Proxmox VE takes to list disks: `tools/bench proxmox`.

On a cluster of its own, with cold caches of names. Processor time is that of the plugin and the
mount together; on a busy machine it says more than the time taken.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import sheepfs
from benchmarks.own_directory import place_for, run_in, say
from sheepctl.quickstart.local_cluster import LocalCluster

PLUGIN = Path(__file__).parents[1] / "proxmox/SheepfsPlugin.pm"
TURNS = 5
CACHED_S = 2.5
NEEDED_BYTES = 1 << 30
# The plugin lists in a grandchild, whose time nobody collects: so that reports its own.
_LIST = r"""
use Time::HiRes qw(time clock_gettime CLOCK_PROCESS_CPUTIME_ID);
use Storable;
BEGIN { $INC{$_} = 1 for 'PVE/Tools.pm', 'PVE/Storage/Plugin.pm' }
sub PVE::Storage::Plugin::get_subdir { "$_[1]{path}/$_[2]" }
require $ARGV[0];
$PVE::Storage::Custom::SheepfsPlugin::MOUNT_S = 600;
sub cpu { clock_gettime(CLOCK_PROCESS_CPUTIME_ID) }
my $freeze = \&Storable::freeze;
*Storable::freeze = sub { $_[0]{results}[0][0]{cpu} = cpu(); $freeze->(@_) };
my ($start, $cpu) = (time, cpu());
my $disks = PVE::Storage::Custom::SheepfsPlugin->list_images('vdis', { path => $ARGV[1] });
print join ' ', scalar(@$disks), time - $start, cpu() - $cpu + $disks->[0]{cpu};
"""


def _processor_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _list(mount: Path, pid: int, disks: int) -> tuple[float, float]:
    """Return the seconds taken, and those of the processor."""
    time.sleep(CACHED_S)
    before_s = _processor_s(pid)
    output = subprocess.check_output(["perl", "-e", _LIST, PLUGIN, mount], text=True)
    count, taken_s, perl_s = map(float, output.split())
    if count != disks:
        raise subprocess.SubprocessError(f"the plugin lists {count:.0f} of {disks} disks")
    return taken_s, perl_s + _processor_s(pid) - before_s


def measure(disks: int, per_vm: int, directory: Path) -> dict[str, Any]:
    """Return the medians."""
    cluster, mount = LocalCluster(directory / "data", 1), directory / "mnt"
    with ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        say(f"making {disks} disks")
        with sheepfs.connect(cluster.etcd_address, cluster.cluster) as connection:
            for vm, number in (divmod(index, per_vm) for index in range(disks)):
                name = f"images/{100 + vm}/vm-{100 + vm}-disk-{number}.raw"
                connection.create_vdi(name, "1G", copies=1)
        cluster.mount(mount)
        pid = cluster.mounts[mount.resolve()].pid or 0
        taken, processor = zip(*(_list(mount, pid, disks) for _ in range(TURNS)), strict=True)
    return {"disks": disks, "seconds": median(taken), "processor_s": median(processor)}


def table(results: dict[str, Any]) -> str:
    """Return the result as a line."""
    line = "{disks} disks are listed in {seconds:.2f} s, with {processor_s:.2f} s of processor time"
    return line.format(**results)


def main() -> int:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="tools/bench proxmox", description=__doc__)
    parser.add_argument("--directory", help="for the cluster (default: the temporary one)")
    parser.add_argument("--disks", type=int, default=1000, metavar="N", help="default 1000")
    parser.add_argument("--per-vm", type=int, default=2, metavar="N", help="disks (default 2)")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a line")
    arguments = parser.parse_args()
    if min(arguments.disks, arguments.per_vm) < 1:
        parser.error("--disks and --per-vm are at least 1")
    place = place_for(parser, arguments.directory, NEEDED_BYTES, "make room")
    work = partial(measure, arguments.disks, arguments.per_vm)
    return run_in(place, work, table, arguments.json)
