"""`sheepctl metadata fetch` and `adopt`: what may come before and after a restore."""

from __future__ import annotations

from argparse import Namespace
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from typing import Any

from sheepctl.commands.backup_target import s3_access
from sheepctl.commands.cluster_key import read_cluster_key
from sheepctl.output import answer
from sheepctl.terminal import machine_of
from sheepfs.admin.backup.targets import metadata_copies, targets
from sheepfs.admin.backup.targets.store import in_thread
from sheepfs.admin.base.client import Client
from sheepfs.admin.base.names import find_vdi
from sheepfs.admin.base.text import moment
from sheepfs.admin.repair.adoption import Adoption, swap_contents
from sheepfs.admin.repair.doubts import doubtful_disks, keep_contents
from sheepfs.admin.repair.metadata_backups import SECRETS, secrets_in
from sheepfs.admin.transfer.files import check_target, file_errors, write_file
from sheepfs.core.doubt import ADOPT
from sheepfs.core.errors import UsageError
from sheepfs.runtime import durable
from sheephost.restore.adoption_report import describe_adoption, describe_doubts
from sheephost.restore.restored_host import adopt_when_served


async def metadata_fetch(arguments: Namespace) -> int:
    key, directory = read_cluster_key(arguments.key), Path(arguments.directory)
    with closing(await targets.store_at(arguments.location, s3_access(arguments))) as store:
        export = await in_thread(metadata_copies.newest, store, key)
    contents = {str(directory / "metadata.json"): export.encode()}
    for path, value in secrets_in(export, key).items() if SECRETS in export.site else ():
        kind, _, name = path.rpartition("/")
        if kind == "backup-targets":
            text = targets.TargetRecord.decode(value).key
            contents[str(directory / f"{name}.key")] = f"{text}\n".encode()
    for file in contents:
        check_target(file, arguments.force)
    with file_errors(str(directory)):
        durable.make_directories(directory, 0o700)
    for file, content in contents.items():
        await write_file(file, content)
    return answer(
        arguments,
        {"cluster": export.cluster, "exported": export.created, "files": list(contents)},
        f"Fetched the metadata of {moment(export.created)}, and the key of each backup target:",
        *(f"  {file}" for file in contents),
    )


async def metadata_adopt(arguments: Namespace) -> int:
    if arguments.swap and arguments.dry_run:
        raise UsageError("--swap has no dry run: a second swap undoes the first")
    keep = getattr(arguments, "keep", None)
    if keep and (arguments.swap or arguments.dry_run):
        raise UsageError("--keep works neither with --swap nor with --dry-run")
    async with machine_of(arguments).open_client(arguments) as client:
        if arguments.swap:
            disk, found = arguments.swap
            former = await swap_contents(client, disk, found)
            text = f"{disk} now has the data of {found}, and its former data is in {former}"
            facts = {"swapped": arguments.swap, "former": former}
            return await _answer_with_doubts(arguments, client, facts, text)
        if keep:
            lines = await _keep(client, keep)
            return await _answer_with_doubts(arguments, client, {"kept": keep}, *lines)
        if (await client.session.cluster_map()).restore is None:
            text = "No restore is under way: nothing to adopt"
            return await _answer_with_doubts(arguments, client, asdict(Adoption()), text)
        dry_run, force = arguments.dry_run, arguments.force
        done = await adopt_when_served(client, dry_run=dry_run, force=force)
    answer(arguments, asdict(done), *describe_adoption(done, dry_run=dry_run, force=force))
    return 1 if done.problems and not force else 0


async def _keep(client: Client, texts: list[str]) -> list[str]:
    # All are looked up first, so that a mistyped name changes nothing.
    names, lines = [(await find_vdi(client.catalog, text))[0] for text in texts], []
    for name in names:
        was_doubtful = await keep_contents(client, name)
        lines.append(f"{name} keeps its data" if was_doubtful else f"{name} was not doubtful")
    return lines


async def _answer_with_doubts(
    arguments: Namespace, client: Client, facts: dict[str, Any], *lines: str
) -> int:
    doubtful = await doubtful_disks(client)
    is_held = (await client.session.cluster_map()).restore is not None
    rest = list(describe_doubts(doubtful, is_held=is_held))
    if is_held and not doubtful:
        rest = [f"No disk is marked as doubtful. For the next step, run: {ADOPT}"]
    return answer(arguments, facts | {"doubtful": list(map(asdict, doubtful))}, *lines, *rest)
