"""The command line of `sheepctl console`."""

from __future__ import annotations

from sheepctl.commandline.command import Area, Argument, Command, existing, flag

AREA = Area(
    "console",
    "the web console (sheepfs-console)",
    Area(
        "user",
        "users of the console",
        Command(
            "create",
            """
            Create a console user.

              sheepctl console user create alice
              sheepctl console user create wall --read-only
              sheepctl console user create bob --password < file

            The password is generated and shown only once. Pass it on to the user.
            """,
            Argument("name", metavar="NAME", help="letters, digits, '.', '_', '@' and '-'"),
            flag("--read-only", "the user cannot change anything"),
            flag("--password", "read a password of your own from standard input"),
        ),
        Command(
            "list",
            """
            List console users.

              sheepctl console user list
            """,
            flag("--names", "only the names, one a line"),
        ),
        Command(
            "delete",
            """
            Delete a console user.

              sheepctl console user delete alice

            The user's sessions end within 5 seconds. To change a password, delete the
            user and create it again.
            """,
            Argument(
                "name",
                metavar="NAME",
                completer=existing("console user list --names"),
            ),
        ),
    ),
)
