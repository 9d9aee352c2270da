"""The commands of `sheepctl ebs key`."""

from __future__ import annotations

import shlex
from argparse import Namespace

from sheepctl.output import answer, print_facts, print_json, print_list, read_secret
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.text import moment
from sheepfs.admin.platforms.ebs.access_keys import all_keys, create_key, delete_key
from sheepfs.admin.platforms.ebs.records import SETTINGS, EbsSettings
from sheepfs.core.errors import UsageError


async def ebs_key_create(arguments: Namespace) -> int:
    if arguments.env and arguments.json:
        raise UsageError("--env or --json")
    existing = (
        (arguments.existing, read_secret("Secret access key: ")) if arguments.existing else None
    )
    async with open_client(arguments) as client:
        settings = await client.session.setting(SETTINGS, EbsSettings())
        ident, key = await create_key(
            client, arguments.name, is_read_only=arguments.read_only, existing=existing
        )
    facts = {"id": ident, "secret": key.secret, "name": key.name, "read_only": key.is_read_only}
    if arguments.json:
        print_json(facts)
    elif arguments.env:
        for name, value in (
            ("AWS_ACCESS_KEY_ID", ident),
            ("AWS_SECRET_ACCESS_KEY", key.secret),
            ("AWS_DEFAULT_REGION", settings.region),
            ("AWS_ENDPOINT_URL", arguments.endpoint),
        ):
            print(f"export {name}={shlex.quote(value)}")
    else:
        print_facts((("access key id", ident), ("secret access key", key.secret)))
    return 0


async def ebs_key_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        keys = await all_keys(client)
    facts = [
        {"id": ident, "name": key.name, "read_only": key.is_read_only, "created": key.created}
        for ident, key in sorted(keys.items(), key=lambda item: (item[1].name, item[0]))
    ]
    return print_list(
        arguments,
        facts,
        "id" if arguments.ids else None,
        "No keys yet. Make one: sheepctl ebs key create NAME",
        ("ID", "NAME", "MAY", "CREATED"),
        lambda key: (
            *(key["id"], key["name"], "read" if key["read_only"] else "all"),
            moment(key["created"]),
        ),
    )


async def ebs_key_delete(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        ident, key = await delete_key(client, arguments.key)
    return answer(arguments, {"id": ident, "name": key.name}, f"Deleted key {key.name} ({ident})")
