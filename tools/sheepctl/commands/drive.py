"""The commands of `sheepctl drive`."""

from __future__ import annotations

from argparse import Namespace
from collections.abc import Callable
from dataclasses import asdict

from sheepctl.output import print_json, print_table, size_or_dash
from sheepfs.admin.base.session import open_session
from sheepfs.admin.base.settings import ENCRYPTION
from sheepfs.admin.base.text import printable
from sheepfs.admin.nodes.drives import Drive, list_drives

_COLUMNS = ("HOST", "NODE", "STATE", "CLASS", "DEVICE", "MODEL", "SERIAL", ">SIZE", "DIRECTORY")


async def drive_list(arguments: Namespace) -> int:
    async with open_session(arguments) as session:
        drives = await list_drives(session)
        must_encrypt = (await ENCRYPTION.get(session)).required
    if arguments.json:
        print_json([{**asdict(drive), "remedy": drive.remedy} for drive in drives])
        return 0
    extra: dict[str, Callable[[Drive], str]] = {}
    if must_encrypt or any(drive.encrypted for drive in drives):
        extra["ENCRYPTED"] = lambda drive: {True: "yes", False: "no", None: "-"}[drive.encrypted]
    if any(drive.wear_percent is not None for drive in drives):
        extra[">WEAR"] = _wear
    rows = ([*_row(drive), *(cell(drive) for cell in extra.values())] for drive in drives)
    print_table((*_COLUMNS, *extra), rows)
    for drive in drives:
        if drive.remedy:
            print(printable(f"to do: {drive.remedy}"))
    return 0


def _wear(drive: Drive) -> str:
    return "-" if drive.wear_percent is None else f"{drive.wear_percent}%"


def _row(drive: Drive) -> list[object]:
    facts = drive.device, drive.model, drive.serial, size_or_dash(drive.total), drive.directory
    return [
        drive.host,
        drive.node,
        drive.state,
        drive.device_class,
        *(fact or "-" for fact in facts),
    ]
