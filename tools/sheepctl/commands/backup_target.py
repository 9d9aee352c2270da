"""The commands of `sheepctl backup target`."""

from __future__ import annotations

from argparse import Namespace
from dataclasses import asdict
from pathlib import Path

from sheepctl.commands.ebs_region import read_certificates
from sheepctl.output import answer, print_list, read_secret
from sheepfs.admin.backup.targets import targets
from sheepfs.admin.backup.targets.store import S3Access
from sheepfs.admin.base.client import open_client
from sheepfs.core.errors import UsageError


def s3_access(arguments: Namespace) -> S3Access:
    """Return what the options say about reaching a bucket."""
    secret = read_secret("Secret access key: ") if arguments.access_key else ""
    if arguments.access_key and not secret:
        raise UsageError("--access-key needs its secret on standard input")
    ca = read_certificates(Path(arguments.ca)) if arguments.ca else ""
    return S3Access(arguments.endpoint, arguments.region, arguments.access_key, secret, ca)


async def backup_target_add(arguments: Namespace) -> int:
    access = s3_access(arguments)
    async with open_client(arguments) as client:
        target, is_new = await targets.add(
            client, arguments.name, arguments.url, arguments.key_file, access
        )
    lines = [f"Added {'the new' if is_new else 'the existing'} target {target.name}: {target.url}"]
    if is_new:
        lines.append(
            f"Keep a copy of {arguments.key_file} away from this site: no backup can be restored"
            " without it."
        )
    return answer(arguments, {**asdict(target), "is_new": is_new}, *lines)


async def backup_target_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        found = await targets.list_all(client)
    return print_list(
        arguments,
        [asdict(target) for target in found],
        "name" if arguments.names else None,
        "No targets yet. Add one: sheepctl backup target add NAME LOCATION --key-file KEY",
        ("NAME", "LOCATION", "SERVER"),
        lambda target: (target["name"], target["url"], target["endpoint"] or "-"),
    )


async def backup_target_remove(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        target = await targets.remove(client, arguments.name)
    text = f"Removed target {target.name}; its backups stay in {target.url}"
    return answer(arguments, asdict(target), text)
