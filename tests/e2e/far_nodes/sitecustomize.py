"""With this folder in PYTHONPATH, mounts and nodes act as if each were on a host of its own.

So mounts use the read lane instead of the nodes' files, and certificates encrypt all frames.
"""

import sys

if {"storaged.__main__", "sheepfs.mount.__main__"} & set(sys.orig_argv):
    from sheepfs.net.lane_switch import LaneSwitch
    from sheepfs.net.transport import TcpTransport

    count_run = LaneSwitch.count_run

    def report_first_reply(switch, replies):
        if replies:
            print("the read lane is in use", file=sys.stderr, flush=True)
            LaneSwitch.count_run = count_run
        count_run(switch, replies)

    LaneSwitch.count_run = report_first_reply
    TcpTransport.is_local = property(lambda _: False, lambda *_: None)
