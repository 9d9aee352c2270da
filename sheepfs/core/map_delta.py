"""The difference between two cluster maps, as it is sent and stored. Pure.

A delta holds a map that has only the changed rows, and says where they belong. So it needs to know
no field of a map or of a row, and carries those of newer versions too (I17).

Always holds:
- A delta is applied only to the map whose digest it names.
- The result shares all unchanged rows with that map.
- An epoch that the receiver has is dropped undecoded.
Source: docs/internals/maps.md.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import compress, count
from operator import is_not
from typing import Any, TypeVar

from xxhash import xxh3_64_intdigest

from sheepfs.core.clustermap import ClusterMap, PlacementGroup
from sheepfs.core.errors import MALFORMED, ProtocolError
from sheepfs.core.map_memo import Delta, updated_index
from sheepfs.core.splitting import MAX_GROUPS
from sheepfs.core.stripes import Stripe

FORMAT = 4
KEPT_DELTAS = 256
KEPT_BYTES = 2 << 20
"""How far a map remembers its deltas; it always keeps the last one."""

_START = b'{"format":%d,"epoch":%d,"base":%d,"digest":%d,"edits":'
_DELTA = re.compile(
    rb'\{"format":%d,"epoch":(\d{1,20}),"base":(\d{1,19}),"digest":(\d{1,19}),"edits":' % FORMAT
)
_EPOCH = re.compile(rb'\{"format":[^,]+,"epoch":(\d{1,20}),')
_MAP = b',"map":'

_Row = TypeVar("_Row", PlacementGroup, Stripe)
_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


def checksum(data: bytes, seed: int = 0) -> int:
    """Return a digest: 63 bits, never 0."""
    return xxh3_64_intdigest(data, seed) >> 1 or 1


def digest_of(cluster_map: ClusterMap) -> int:
    """Return what identifies a map: the checksum of its encoding, unless a delta has named it."""
    memo = cluster_map.memo
    memo.digest = memo.digest or checksum(cluster_map.encoded)
    return memo.digest


def decode_whole(encoded: bytes) -> ClusterMap:
    """Like `ClusterMap.decode`; the digest is that of these bytes, whichever version wrote them."""
    found = ClusterMap.decode(encoded)
    found.memo.digest = checksum(encoded)
    return found


def changed_rows(old: Sequence[_Row], new: Sequence[_Row]) -> list[int]:
    """Return the groups or stripes of a pool that differ or are new."""
    if old is new:
        return []
    replaced: Iterable[int] = compress(count(), map(is_not, old, new))
    return [*(pg for pg in replaced if old[pg] != new[pg]), *range(len(old), len(new))]


# -- making deltas ------------------------------------------------------------------------------


def snapshot(cluster_map: ClusterMap) -> bytes:
    """Return the whole map with its digest, as a delta that needs no base."""
    start = _START % (FORMAT, cluster_map.epoch, 0, digest_of(cluster_map))
    return b"%b{}%b%b}" % (start, _MAP, cluster_map.encoded)


def record_delta(old: ClusterMap, new: ClusterMap, *, chained: bool = False) -> bytes:
    """Return the delta between two maps; `new` remembers it.

    Args:
        chained: derive the new digest from the delta, which saves encoding the whole map. Only for
            the author of a map: all others must take its word.
    """
    nodes, gone = _diff_table(old.nodes, new.nodes)
    sick, cured = _diff_table(old.sick, new.sick)
    marks, unmarked = _diff_table(old.unwritten, new.unwritten)
    pools, cold, places = {}, {}, {}
    for n, groups in new.pools.items():
        pools[n], places[n] = _diff_rows(old.pools.get(n, ()), groups, new.epoch)
    for n, pool in new.cold.items():
        stripes, places[n] = _diff_rows(_stripes(old, n), pool.stripes, new.epoch)
        cold[n] = replace(pool, stripes=stripes)
    part = replace(new, nodes=nodes, sick=sick, unwritten=marks, pools=pools, cold=cold)
    edits = {"nodes": gone, "sick": cured, "unwritten": unmarked, "pools": places}
    body = json.dumps(edits, separators=(",", ":")).encode() + _MAP + part.encoded + b"}"
    if chained:
        new.memo.digest = checksum(body, digest_of(old))
    delta = _START % (FORMAT, new.epoch, digest_of(old), digest_of(new)) + body
    _inherit(old, new, delta, places)
    return delta


def deltas_since(cluster_map: ClusterMap, base: int) -> bytes | None:
    """Return the deltas from the map with this digest on, a line each; None: they are not known."""
    lines = []
    for delta in reversed(cluster_map.memo.deltas):
        lines.append(delta.encoded)
        if delta.base == base:
            return b"\n".join(reversed(lines))
    return None


def _diff_table(
    old: Mapping[_Key, _Value], new: Mapping[_Key, _Value]
) -> tuple[dict[_Key, _Value], list[_Key]]:
    """Return the entries that differ or are new, and the keys that are gone."""
    if old is new:
        return {}, []
    replaced = compress(new, map(is_not, new.values(), map(old.get, new)))
    changed = {key: new[key] for key in replaced if new[key] != old.get(key)}
    return changed, list(old.keys() - new.keys())


def _diff_rows(
    old: tuple[_Row, ...], new: tuple[_Row, ...], epoch: int
) -> tuple[tuple[_Row, ...], list[Any]]:
    """Return the rows to send, and [length, their places, places of rows only stamped anew]."""
    old = _resized(old, len(new))
    sent: list[int] = []
    stamped: list[int] = []
    for pg in changed_rows(old, new):
        (stamped if old and replace(old[pg], changed=epoch) == new[pg] else sent).append(pg)
    return tuple(new[pg] for pg in sent), [len(new), _runs(sent), _runs(stamped)]


def _resized(rows: tuple[_Row, ...], length: int) -> tuple[_Row, ...]:
    """Repeat the rows, as a split does: group g + n begins as a copy of g."""
    return (rows * -(-length // len(rows)))[:length] if rows else rows


def _stripes(cluster_map: ClusterMap, pool: int) -> tuple[Stripe, ...]:
    return cluster_map.cold[pool].stripes if pool in cluster_map.cold else ()


def _runs(numbers: Iterable[int]) -> list[int]:
    """Encode ascending numbers as counts: so many skipped, so many taken, and so on."""
    runs: list[int] = []
    end = 0
    for number in numbers:
        if runs and number == end:
            runs[-1] += 1
        else:
            runs += number - end, 1
        end = number + 1
    return runs


def _numbers(runs: Sequence[int]) -> list[int]:
    if min(runs, default=0) < 0 or sum(runs) > MAX_GROUPS:
        raise ValueError("rows outside a pool")
    numbers: list[int] = []
    end = 0
    for skipped, taken in zip(runs[::2], runs[1::2], strict=True):
        end += skipped + taken
        numbers += range(end - taken, end)
    return numbers


# -- applying them ------------------------------------------------------------------------------


def advance(known: ClusterMap, lines: bytes) -> ClusterMap:
    """Return the newest map that lines of deltas or whole maps lead to; `known` if none fits.

    Raises:
        ProtocolError: a line is damaged, or of a newer format.
    """
    for line in lines.splitlines():
        if (start := _EPOCH.match(line)) and int(start[1]) <= known.epoch:
            continue
        if not (start := _DELTA.match(line)):
            known = max(known, decode_whole(line), key=lambda found: found.epoch)
        elif int(start[2]) in (0, digest_of(known)):
            known = apply(known, line)
    return known


def last_epoch(lines: bytes) -> int:
    """Return the epoch that lines of deltas lead to, without decoding them; 0: not known."""
    start = _EPOCH.match(lines, lines.rfind(b"\n") + 1)
    return int(start[1]) if start else 0


def apply(base: ClusterMap, delta: bytes) -> ClusterMap:
    """Return the map after a delta. Raises ProtocolError: it is damaged, or for another base."""
    start = _DELTA.match(delta)
    if start is None or int(start[2]) not in (0, digest_of(base)):
        raise ProtocolError(f"not a change of the cluster map of epoch {base.epoch}")
    encoded_edits, _, part = delta[start.end() : -1].partition(_MAP)
    new = ClusterMap.decode(part)
    if int(start[2]):
        try:
            edits = json.loads(encoded_edits)
            places = {int(pool): place for pool, place in edits["pools"].items()}
            new = _merged(base, new, edits, places)
            _inherit(base, new, delta, places)
        except MALFORMED as error:
            raise ProtocolError(f"not a change of the cluster map: {error}") from error
    new.memo.digest = int(start[3])
    return new


def _merged(
    old: ClusterMap, part: ClusterMap, edits: Mapping[str, Any], places: Mapping[int, Any]
) -> ClusterMap:
    nodes = _patched_table(old.nodes, part.nodes, edits["nodes"])
    if not part.nodes.keys() <= old.nodes.keys():
        nodes = dict(sorted(nodes.items()))
    unmarked = [(pool, pg) for pool, pg in edits["unwritten"]]
    return replace(
        part,
        nodes=nodes,
        sick=_patched_table(old.sick, part.sick, edits["sick"]),
        unwritten=_patched_table(old.unwritten, part.unwritten, unmarked),
        pools={
            n: _patched_rows(old.pools.get(n, ()), groups, places[n], part.epoch)
            for n, groups in part.pools.items()
        },
        cold={
            n: replace(p, stripes=_patched_rows(_stripes(old, n), p.stripes, places[n], part.epoch))
            for n, p in part.cold.items()
        },
    )


def _patched_table(
    old: Mapping[_Key, _Value], changed: Mapping[_Key, _Value], gone: Collection[_Key]
) -> Mapping[_Key, _Value]:
    if not (changed or gone):
        return old
    new = {**old, **changed}
    for key in gone:
        del new[key]
    return new


def _patched_rows(
    old: tuple[_Row, ...], sent: tuple[_Row, ...], place: Sequence[Any], epoch: int
) -> tuple[_Row, ...]:
    length, sent_at, stamped = place
    if not 0 <= length <= MAX_GROUPS or (not old and length != len(sent)):
        raise ValueError(f"a pool of {length} groups")
    if not old:
        return sent
    if length == len(old) and not (sent or sent_at or stamped):
        return old
    rows = list(_resized(old, length))
    for pg, row in zip(_numbers(sent_at), sent, strict=True):
        rows[pg] = row
    for pg in _numbers(stamped):
        rows[pg] = replace(rows[pg], changed=epoch)
    return tuple(rows)


def _inherit(old: ClusterMap, new: ClusterMap, delta: bytes, places: Mapping[int, Any]) -> None:
    """Carry the memo over. What is left out is computed when it is needed."""
    deltas = [*old.memo.deltas[1 - KEPT_DELTAS :], Delta(digest_of(old), delta)]
    size = sum(len(each.encoded) for each in deltas)
    while size > KEPT_BYTES and len(deltas) > 1:
        size -= len(deltas.pop(0).encoded)
    new.memo.deltas = tuple(deltas)
    has_same_outages = old.pools.keys() == new.pools.keys()
    for pool, (length, sent_at, _) in places.items():
        if length != len(old.pools.get(pool) or _stripes(old, pool)):
            has_same_outages = False
            continue
        sent = _numbers(sent_at)
        if has_same_outages and pool in new.pools:
            before, after = old.pools[pool], new.pools[pool]
            has_same_outages = all(before[pg].lost == after[pg].lost for pg in sent)
        if pool in old.memo.indexes:
            changes = ((pg, old.nodes_in(pool, pg), new.nodes_in(pool, pg)) for pg in sent)
            new.memo.indexes[pool] = updated_index(old.memo.indexes[pool], changes)
    if has_same_outages:
        new.memo.last_outage = old.memo.last_outage
