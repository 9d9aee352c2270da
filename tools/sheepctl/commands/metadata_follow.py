"""`sheepctl metadata follow`: the service that copies changes of the metadata to the drives."""

from __future__ import annotations

import logging
import signal
from argparse import Namespace
from functools import partial

import trio

from sheepctl.terminal import machine_of
from sheepfs.admin.base.client import open_client
from sheepfs.monitoring.logs import log_to_stderr
from sheepfs.runtime.feedback import SHOW_NOTE
from sheepfs.runtime.garbage import start_collecting_garbage
from sheepfs.runtime.service import share_one_heap
from sheephost.restore.metadata_follower import follow


async def metadata_follow(arguments: Namespace) -> int:
    machine = machine_of(arguments)
    share_one_heap()
    start_collecting_garbage()
    log_to_stderr("json" if arguments.json else "text", "info")
    SHOW_NOTE.set(logging.getLogger("sheepfs.api").warning)
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT, signal.SIGHUP) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow, machine, partial(open_client, arguments), arguments.etcd)
            await anext(signals)
            nursery.cancel_scope.cancel()
    return 0
