"""`sheepctl metadata fetch` and `adopt`: what may come before and after a restore."""

from __future__ import annotations

from argparse import Namespace
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

from sheepctl.commands.backup_target import s3_access
from sheepctl.commands.cluster_key import read_cluster_key
from sheepctl.output import answer
from sheepctl.setup.restored_host import adopt_when_served, describe_adoption
from sheepfs import durable
from sheepfs.api.adoption import Adoption, swap_contents
from sheepfs.api.backups import metadata_copies, targets
from sheepfs.api.backups.store import in_thread
from sheepfs.api.client import open_client
from sheepfs.api.metadata_backups import SECRETS, secrets_in
from sheepfs.api.text import moment
from sheepfs.api.transfer.files import check_target, file_errors, write_file
from sheepfs.core.errors import UsageError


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
    async with open_client(arguments) as client:
        if arguments.swap:
            await swap_contents(client, *arguments.swap)
            text = f"{' and '.join(arguments.swap)} have swapped their data"
            return answer(arguments, {"swapped": arguments.swap}, text)
        if (await client.session.cluster_map()).restore is None:
            return answer(arguments, asdict(Adoption()), "No restore is under way: nothing to do")
        dry_run, force = arguments.dry_run, arguments.force
        done = await adopt_when_served(client, dry_run=dry_run, force=force)
    answer(arguments, asdict(done), *describe_adoption(done, dry_run=dry_run, force=force))
    return 1 if done.problems and not force else 0
