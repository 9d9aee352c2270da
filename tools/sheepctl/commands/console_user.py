"""The commands of `sheepctl console user`."""

from __future__ import annotations

from argparse import Namespace

from sheepctl.output import answer, print_facts, print_json, print_list, read_secret
from sheepfs.admin.base.client import open_client
from sheepfs.admin.base.text import moment
from sheepfs.admin.platforms.console_users import all_users, create_user, delete_user


async def console_user_create(arguments: Namespace) -> int:
    password = read_secret("Password: ") if arguments.password else ""
    async with open_client(arguments) as client:
        made, user = await create_user(
            client, arguments.name, is_read_only=arguments.read_only, password=password
        )
    shown = {} if password else {"password": made}
    if arguments.json:
        print_json({"name": arguments.name, "read_only": user.is_read_only, **shown})
    else:
        print_facts((("name", arguments.name), *shown.items()))
    return 0


async def console_user_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        users = await all_users(client)
    return print_list(
        arguments,
        [
            {"name": name, "read_only": user.is_read_only, "created": user.created}
            for name, user in sorted(users.items())
        ],
        "name" if arguments.names else None,
        "No users yet. Let one in: sheepctl console user create NAME",
        ("NAME", "MAY", "CREATED"),
        lambda user: (
            *(user["name"], "read" if user["read_only"] else "all"),
            moment(user["created"]),
        ),
    )


async def console_user_delete(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        await delete_user(client, arguments.name)
    return answer(arguments, {"name": arguments.name}, f"Deleted user {arguments.name}")
