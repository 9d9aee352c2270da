"""Make reads miss the page cache of a node."""

from fakes.waiting import wait_until
from sheepfs.core.wire import Op
from sheepfs.net.link import next_request
from storaged.store.waiting import ask
from unit.storaged.replica.one_object import BLOCK


async def read_together(router, blocks):
    """Send reads of (oid, block) in one piece; return (status, data) of each."""
    link, found = router.link(1), {}
    for place, (oid, block) in enumerate(blocks):

        def answer(_, header, payload, place=place):
            found[place] = header.status, bytes(payload)

        fields = {"offset": block * BLOCK, "span": BLOCK, **router.map.address(oid)}
        link.request(Op.READ, next_request(), answer, **fields)
    await wait_until(lambda: len(found) == len(blocks))
    return [found[place] for place in range(len(blocks))]


async def put_in_place(*nodes):
    """Wait until nodes read their blocks from files."""
    for node in nodes:
        await ask(node.store._segments.settle)


def make_cold(node, monkeypatch):
    def cold(*_):
        raise BlockingIOError

    monkeypatch.setattr(node.directory.disk, "pread_nowait", cold)
