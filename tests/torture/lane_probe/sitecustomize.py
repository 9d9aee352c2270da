"""With this folder in PYTHONPATH, mounts and nodes count what their C lanes have carried.

They append one byte for each request to a file. Its name is TORTURE_LANE_TALLY, a dot, and one of:

- the host, for a mount's local reads;
- `mounts`, for the flushes that mounts have answered, and `writes`, for their writes;
- `nodes`, a dot and the process id, for the flushes that one node has answered.
"""

import inspect
import os
import sys


def open_tally(suffix):
    path = f"{os.environ['TORTURE_LANE_TALLY']}.{suffix}"
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)


def probe_mount():
    from sheepfs.mount import commit_lane, read_lane

    reads, flushes = open_tally(os.uname().nodename), open_tally("mounts")
    writes = open_tally("writes")
    read_local, settle = read_lane.ReadLane.read_local, commit_lane.CommitLane.settle

    def read_and_count(*arguments):
        served = read_local(*arguments)
        os.write(reads, bytes(len(served)))
        return served

    def count_and_settle(lane):
        if sizes := [size for _, lease in lane._leased for size, _ in lease.done]:
            os.write(flushes, bytes(sizes.count(0)))
            os.write(writes, bytes(len(sizes) - sizes.count(0)))
        return settle(lane)

    if inspect.isbuiltin(read_lane._serve):
        read_lane.ReadLane.read_local = read_and_count
        commit_lane.CommitLane.settle = count_and_settle


def probe_node():
    from storaged.replica import commit_lane, read_lane

    flushes, settle = open_tally(f"nodes.{os.getpid()}"), commit_lane.CommitLane.settle

    def count_and_settle(lane, lease):
        if lane.shared.flushed:
            os.write(flushes, bytes(len(lane.shared.flushed)))
        return settle(lane, lease)

    if inspect.isbuiltin(read_lane._serve):
        commit_lane.CommitLane.settle = count_and_settle


if "sheepfs.mount.__main__" in sys.orig_argv:
    probe_mount()
elif "storaged.__main__" in sys.orig_argv:
    probe_node()
