"""Cluster maps of any size, and random changes of them."""

import random
from dataclasses import replace

from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup, Sickness
from sheepfs.core.features import SCALE
from sheepfs.core.map_delta import decode_whole
from sheepfs.core.map_log import Head
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe
from sheepfs.core.unwritten import Unwritten


def _node(number, incarnation=1):
    return Node(number, NodeState.ACTIVE, f"n{number}:7000", incarnation, f"z{number}", 1.0)


def large_map(nodes, groups, cluster="c" * 32, seed=0):
    chance, ids = random.Random(seed), range(1, nodes + 1)
    rows = tuple(PlacementGroup(1, tuple(chance.sample(ids, 3))) for _ in range(groups))
    return ClusterMap(
        1, cluster, {n: _node(n) for n in ids}, {3: rows}, requires=frozenset([SCALE])
    )


def one_word_changed(old):
    return old.with_changes({**old.nodes, 1: replace(old.nodes[1], weight=old.epoch + 1.0)})


def changed(old, chance):
    epoch = old.epoch + 1

    def some(most=2):
        return tuple(chance.sample(range(1, 10), chance.randint(0, most)))

    def table(before, keys, make):
        kept = {key: value for key, value in before.items() if chance.random() < 0.9}
        return kept | {key: make(key) for key in keys if chance.random() < 0.7}

    def rows(before, make):
        found = list(before * chance.choice([1, 1, 1, 2]))[: chance.choice([3, 32, 32, 32])]
        found = found or [make() for _ in range(4)]
        for pg in chance.sample(range(len(found)), chance.randint(0, 3)):
            found[pg] = chance.choice([make(), replace(found[pg], changed=epoch)])
        return tuple(found)

    def group():
        return PlacementGroup(epoch, some(3), some(), some(), chance.choice([0, 0, epoch]), some(1))

    def stripe():
        return Stripe(epoch, (Slot(*some()), Slot(chance.randint(1, 9), is_filled=True)))

    def cold_pool(n):
        stripes = rows(old.cold[n].stripes if n in old.cold else (), stripe)
        return ColdPool(Code(1, 1), stripes, {"later": epoch}, chance.randint(0, 1))

    return replace(
        old,
        epoch=epoch,
        nodes=table(old.nodes, some(), lambda n: replace(_node(n, epoch), unknown=some(1))),
        pools=table(old.pools, (2, 3), lambda n: rows(old.pools.get(n, ()), group)),
        cold=table(old.cold, (129, 130), cold_pool),
        sick=table(old.sick, some(1), lambda n: Sickness(epoch, 'slow\n,"map":')),
        unwritten=table(old.unwritten, [(3, n) for n in some()], lambda _: Unwritten(True, some())),
        unknown=table(old.unknown, ("map", "later"), lambda _: [epoch]),
        retired=frozenset(some(1)),
    )


def map_in(server, keys, known=None):
    """Return the map that a fake etcd has, without a call."""
    value = server.keys[keys.map].value
    if (head := Head.parse(value)) is None:
        return decode_whole(value)
    values = {name: server.keys[keys.root + name].value for name in head.all_keys()}
    is_near = known is not None and known.epoch >= head.oldest
    return (is_near and head.replay(known, values)) or head.assemble(values)
