"""What the tests of bad frames and bad certificates share."""

from __future__ import annotations

import json
from pathlib import Path

from sheepctl.quickstart.local_cluster import LocalCluster
from sheepfs.core.features import FEATURES
from sheepfs.core.keys import Keys
from sheepfs.core.wire import VERSION, Op, encode
from sheepfs.identity.authority import Authority
from sheepfs.metadata.etcd import Etcd
from sheepfs.metadata.identities import Identities

ALLOWED_GROWTH_KIB = 128 << 10


def resident_kib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0])


def greeting(cluster: str, client: str = "stranger") -> bytes:
    body = json.dumps(
        {"cluster": cluster, "protocol": VERSION, "features": FEATURES, "client": client}
    ).encode()
    return encode(0, Op.HELLO, 1, body) + body


async def authority_of(cluster: LocalCluster) -> Authority:
    """Read what only nodes and admins can."""
    async with Etcd(cluster.etcd_address, identity=cluster.identity) as store:
        return await Identities(store, Keys(cluster.cluster)).authority()
