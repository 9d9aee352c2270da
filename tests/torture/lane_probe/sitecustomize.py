"""With this folder in PYTHONPATH, a mount counts the reads that its C lane takes from local files.

It appends one byte for each to the file that TORTURE_LANE_TALLY names, plus a dot and its host.
"""

import sys

if "sheepfs.mount.__main__" in sys.orig_argv:
    import inspect
    import os

    from sheepfs.mount import read_lane

    path = f"{os.environ['TORTURE_LANE_TALLY']}.{os.uname().nodename}"
    tally = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    read_local = read_lane.ReadLane.read_local

    def read_and_count(*arguments):
        served = read_local(*arguments)
        os.write(tally, bytes(len(served)))
        return served

    if inspect.isbuiltin(read_lane._serve):
        read_lane.ReadLane.read_local = read_and_count
