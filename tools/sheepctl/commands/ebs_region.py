"""The commands of `sheepctl ebs region`."""

from __future__ import annotations

from argparse import Namespace
from pathlib import Path

from sheepctl.output import answer, print_list, read_secret
from sheepfs.admin.base.client import open_client
from sheepfs.admin.platforms.ebs.records import RegionRecord
from sheepfs.admin.platforms.ebs.regions import add_region, all_regions, remove_region
from sheepfs.core.errors import UsageError
from sheepfs.identity.files import read_pem


async def ebs_region_add(arguments: Namespace) -> int:
    ca = read_certificates(arguments.ca) if arguments.ca else ""
    secret = read_secret("Secret access key: ")
    region = RegionRecord(arguments.key, secret, arguments.url, ca)
    async with open_client(arguments) as client:
        await add_region(client, arguments.name, region)
    text = f"Snapshots can be copied from {arguments.name}"
    return answer(arguments, _facts(arguments.name, region), text)


async def ebs_region_list(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        regions = await all_regions(client)
    return print_list(
        arguments,
        [_facts(name, region) for name, region in sorted(regions.items())],
        "name" if arguments.names else None,
        "No other regions yet. Add one: sheepctl ebs region add NAME URL --key ID",
        ("NAME", "URL", "KEY"),
        lambda region: (region["name"], region["url"] or "Amazon's", region["key"]),
    )


async def ebs_region_remove(arguments: Namespace) -> int:
    async with open_client(arguments) as client:
        region = await remove_region(client, arguments.name)
    return answer(arguments, _facts(arguments.name, region), f"Removed region {arguments.name}")


def read_certificates(path: Path) -> str:
    """Return the CA certificates in a PEM file. Raises UsageError."""
    try:
        text = read_pem(path).decode("utf-8-sig")
    except OSError as error:
        raise UsageError(f"certificates of {path} cannot be read: {error}") from error
    except ValueError:
        text = ""
    if not text.isascii() or "-----BEGIN CERTIFICATE-----" not in text:
        raise UsageError(f"{path} has no certificate (PEM)")
    return text


def _facts(name: str, region: RegionRecord) -> dict[str, object]:
    return {"name": name, "url": region.url, "key": region.key}
