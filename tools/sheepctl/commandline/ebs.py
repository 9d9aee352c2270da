"""The command line of `sheepctl ebs`."""

from __future__ import annotations

from pathlib import Path

from sheepctl.commandline.command import Area, Argument, Command, existing, files, flag

ENDPOINT = "http://127.0.0.1:8773"
KEYS = existing("ebs key list --ids")
REGIONS = existing("ebs region list --names")

AREA = Area(
    "ebs",
    "the Amazon EBS API (sheepfs-ebs)",
    Area(
        "key",
        "access keys for the API",
        Command(
            "create",
            """
            Create an access key.

              eval "$(sheepctl ebs key create ci --env)"    then: aws ec2 describe-volumes
              sheepctl ebs key create backup --read-only
              sheepctl ebs key create old --import AKIAIOSFODNN7EXAMPLE < secret

            The secret is shown once. Whoever can read etcd can read it there.
            """,
            Argument("name", metavar="NAME", help="a label that says who uses it"),
            flag("--read-only", "the key cannot change anything"),
            flag("--env", "print shell commands that set the environment for AWS clients"),
            Argument(
                "--endpoint",
                metavar="URL",
                default=ENDPOINT,
                help=f"where sheepfs-ebs serves, for --env (default {ENDPOINT})",
            ),
            Argument(
                "--import",
                dest="existing",
                metavar="ID",
                help="take over an existing access key id; its secret is read from standard input",
            ),
        ),
        Command(
            "list",
            """
            List access keys, without their secrets.

              sheepctl ebs key list
            """,
            flag("--ids", "only the ids, one a line"),
        ),
        Command(
            "delete",
            """
            Delete an access key.

              sheepctl ebs key delete ci

            It is refused everywhere within 5 seconds.
            """,
            Argument("key", metavar="KEY", help="its name or id", completer=KEYS),
        ),
    ),
    Area(
        "region",
        "other clusters, and Amazon, from which snapshots are copied",
        Command(
            "add",
            """
            Add another cluster, or an Amazon region, to copy snapshots from.

              sheepctl ebs region add office https://10.1.0.1:8773 --key AKIA… < secret
              aws ec2 copy-snapshot --source-region office --source-snapshot-id snap-0…
              sheepctl ebs region add eu-central-1 --key AKIA… < secret    Amazon's

            A read-only key is enough. If the region exists, its address and key are
            replaced.
            """,
            Argument("name", metavar="NAME", help="its local name, or the Amazon region's name"),
            Argument(
                "url",
                metavar="URL",
                nargs="?",
                default="",
                help="URL of its sheepfs-ebs (default: the Amazon region of that name)",
            ),
            Argument(
                "--key",
                metavar="ID",
                required=True,
                help="access key id there; its secret is read from standard input",
            ),
            Argument(
                "--ca",
                metavar="FILE",
                type=Path,
                completer=files,
                help="CA certificates (PEM) for that server, if no public authority signed it",
            ),
        ),
        Command(
            "list",
            """
            List the regions from which snapshots are copied, without secrets.

              sheepctl ebs region list
            """,
            flag("--names", "only the names, one a line"),
        ),
        Command(
            "remove",
            """
            Remove a region. Snapshots copied from it are kept.

              sheepctl ebs region remove office
            """,
            Argument("name", metavar="NAME", help="the region", completer=REGIONS),
        ),
    ),
)
