"""What several tests of sheepctl's commands share."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

import trio

from fakes.memory_etcd import FakeEtcd
from fakes.sheepctl_bench import Bench
from fakes.snapshot_taker import KEYS, take_snapshot
from sheepfs.metadata.catalog import Catalog


def snapshot(sheepctl: Bench, vdi_name: str, tag: str) -> int:
    """Take a snapshot, whatever that takes of a mount; give its id."""

    async def take() -> int:
        etcd = FakeEtcd(sheepctl.server)
        return (await take_snapshot(Catalog(etcd, KEYS), etcd, vdi_name, tag)).id

    return trio.run(take)


def names(sheepctl: Bench, area: str) -> list[str]:
    return sheepctl.good(f"{area} list --names").out.split()


def commands(
    parser: argparse.ArgumentParser, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], argparse.ArgumentParser]]:
    """Yield each command that can be run, and its parser."""
    areas = [a for a in parser._actions if isinstance(a, argparse._SubParsersAction)]
    for action in areas:
        for name, child in action.choices.items():
            yield from commands(child, (*path, name))
    if not areas:
        yield path, parser
