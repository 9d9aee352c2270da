"""Which members a read asks before it fails."""

from unittest.mock import Mock

import trio

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.errors import CorruptError
from sheepfs.replication.object_reader import ObjectReader

OID = 0x121A0000000
"""An object of pool 2."""


def map_with(epoch, sync):
    return ClusterMap(epoch, "c", pools={2: (PlacementGroup(epoch, sync),)})


async def test_a_member_that_has_joined_during_a_failed_read_is_asked_too(autojump_clock):
    router = Mock(map=map_with(21, (2,)), links={}, wait_map=trio.sleep_forever)
    router.established.return_value = None

    async def damaged(*_, **__):
        router.map = map_with(22, (2, 3))
        raise CorruptError("1 bad blocks")

    async def intact(*_, **__):
        return None, b"data"

    links = {2: Mock(call=damaged), 3: Mock(call=intact)}
    router.link = links.get
    assert await ObjectReader(router, 1).fetch(OID, 0, 4) == b"data"
