"""The program `sheepfs-console`."""

from __future__ import annotations

import argparse
import logging
import os
import socket
from functools import partial
from typing import NoReturn

import trio

from sheepfs import __version__
from sheepfs.monitoring.http_service import (
    add_endpoint_options,
    find_endpoint,
    run_service,
    serve,
    stop_signals,
)
from sheepfs.monitoring.logs import add_log_options, fields
from sheepfs.runtime.service import (
    add_cluster_options,
    add_version,
    notify,
    run_program,
    share_one_heap,
)
from sheepfs.runtime.tasks import plain_errors

log = logging.getLogger(__name__)

DEFAULT_LISTEN = "127.0.0.1:8780"
_EPILOG = f"""\
The console shows the cluster's health, disks and hosts, and handles everyday tasks. Users log in
with a password:

  sheepctl console user create alice
  sheepfs-console                          then open http://{DEFAULT_LISTEN}

From elsewhere, without HTTPS:  ssh -L 8780:{DEFAULT_LISTEN} HOST

The service is stateless: run it on one host or on all.
See docs/guide/console.md for what it offers.
"""


def build_parser() -> argparse.ArgumentParser:
    """Return the command line."""
    parser = argparse.ArgumentParser(
        prog="sheepfs-console",
        description="Show a sheepfs cluster in the browser.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add_cluster_options(parser)
    add_endpoint_options(parser, DEFAULT_LISTEN, "whoever listens can read passwords")
    add_log_options(parser)
    add_version(parser)
    return parser


async def _main(args: argparse.Namespace) -> None:
    from console.changes import Desk
    from console.jobs import Jobs
    from console.logins import Logins
    from console.outlook import Outlook
    from console.uploads import Uploads
    from console.web import Web
    from sheepfs.admin.base.client import open_client
    from sheepfs.admin.base.events import recording
    from sheepfs.admin.platforms.console_users import UserBook
    from sheepfs.admin.transfer.opening import open_access

    endpoint = find_endpoint(args)
    with plain_errors(), stop_signals(log) as stopped:
        async with open_client(args) as client, trio.open_nursery() as nursery:
            users = UserBook(client.catalog)
            outlook = Outlook(client.session, args.cluster, client.connect)
            await nursery.start(users.run)
            nursery.start_soon(outlook.run)
            access = partial(open_access, client, exact_names=False)
            desk = Desk(client.session, client.connect, access)
            jobs = Jobs(outlook.changed)
            await nursery.start(jobs.run)
            is_secure = endpoint.certificate is not None
            uploads = Uploads(desk.access)
            web = Web(outlook, desk, Logins(users), jobs, uploads, is_secure=is_secure)

            async def serve_until_stopped(
                *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
            ) -> None:
                source = f"console:{os.getpid()}:{socket.gethostname()}"
                async with recording(client, source):
                    await serve(web.application(), endpoint, stopped, task_status=task_status)
                nursery.cancel_scope.cancel()

            urls = await nursery.start(serve_until_stopped)
            line = f"cluster {args.cluster} is shown at {' '.join(urls)}"
            log.info("%s", line, extra=fields(version=__version__))
            if users.is_empty:
                log.info("nobody can log in yet: sheepctl console user create NAME")
            notify(f"READY=1\nSTATUS={line}")


def main() -> int:
    """Run the service until a signal. Exit codes: 0 stopped, 1 failed, 2 wrong usage."""
    return run_service(
        build_parser(), _main, check=find_endpoint, extra="console", modules=["jinja2"]
    )


def run() -> NoReturn:
    """Console-script entry point."""
    share_one_heap()
    run_program(main)


if __name__ == "__main__":
    run()
