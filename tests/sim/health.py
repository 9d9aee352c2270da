"""The health of a simulated cluster whose nodes all run."""

from sheepfs.admin.health.checks.verdict import assess
from sheepfs.core.wire import Op


async def health_of(cluster):
    links = list(cluster.router.links.values())
    return assess(
        cluster.router.map, {link.node: await link.call_json(Op.STATUS) for link in links}
    )
