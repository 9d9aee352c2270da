"""Call the actions of the EBS service without HTTP."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import trio

from ebs.access_keys import KeyRing
from ebs.api import Api
from ebs.resources import Service
from fakes.aws_client import KEY, SECRET, AwsClient
from fakes.memory_host import MemoryHost
from sheepfs.admin.platforms.ebs.access_keys import create_key
from sheepfs.admin.platforms.ebs.records import EbsSettings
from sim.two_hosts import Two, tell_two

READER = "AKIAREADREADREAD"
ZONE = "us-east-1a"


class Shop(AwsClient):
    """A client, and the cluster that it talks to; `v1.raw` is in use on another host."""

    def __init__(self, two: Two, api: Api, service: Service) -> None:
        super().__init__(api)
        self.two = two
        self.api = api
        self.service = service
        self.catalog = two.other.catalog
        assert isinstance(service.hosts.here, MemoryHost)
        self.host = service.hosts.here
        self.v1 = service.ids.volume(two.vdi)

    async def ids(self, **parameters: Any) -> list[str]:
        return [
            each["VolumeId"] for each in (await self("DescribeVolumes", **parameters))["Volumes"]
        ]

    async def state(self) -> dict[str, bytes]:
        """All that is in etcd, but for what only lasts a while."""
        found, _ = await self.catalog.store.list(self.catalog.keys.root)
        return {kv.key: kv.value for kv in found if not kv.lease}


def in_shop(story: Callable[[Shop], Awaitable[None]], **settings: Any) -> None:
    """Run a story of a client."""

    async def told(two: Two) -> None:
        catalog = two.other.catalog
        await create_key(catalog, "ci", is_read_only=False, existing=(KEY, SECRET))
        await create_key(catalog, "look", is_read_only=True, existing=(READER, SECRET))
        service, keys = Service(two.other, EbsSettings(**settings), None, Path()), KeyRing(catalog)
        service.hosts.here = MemoryHost(catalog)
        async with trio.open_nursery() as nursery:
            await nursery.start(keys.run)
            await nursery.start(service.turns.run)
            nursery.start_soon(service.pending.run)
            # Not time.time: the simulation has another one, and botocore signs by the host's.
            await story(Shop(two, Api(service, keys, lambda: datetime.now().timestamp()), service))
            nursery.cancel_scope.cancel()

    tell_two(told)


def as_read(value: Any) -> Any:
    """Return a value as botocore gives it: times are datetimes."""
    if isinstance(value, Mapping):
        return {name: as_read(each) for name, each in value.items()}
    if isinstance(value, list):
        return [as_read(each) for each in value]
    return datetime.fromtimestamp(value, UTC) if isinstance(value, float) else value
