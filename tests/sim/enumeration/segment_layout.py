"""How the enumeration damages a segment store."""

from __future__ import annotations

from fakes.drive import Drive, Spot
from fakes.faulty_disk import BLOCK
from sheepfs.core.geometry import is_map_object
from sim import segment_damage
from sim.directories import put_file, remove_file
from sim.enumeration import layout
from sim.enumeration.layout import TARGET, Damage, Reach


def _places(disk, is_map, block):
    with Drive(disk).view() as view:
        oids = (oid for oid in view.oids() if is_map_object(oid) == is_map)
        return {view.places(oid).get(block) for oid in oids} - {None}


def _data(disk):
    return _places(disk, False, TARGET)


def _maps(disk):
    return _places(disk, True, 0)


def _logged(disk):
    with Drive(disk).view() as view:
        return {spot for oid in view.oids() for spot in view.logged(oid).values()}


def _confirmed(disk):
    with Drive(disk).view() as view:
        return _logged(disk) - view.unconfirmed()


def _whole_log(disk):
    return [Spot("log", n * BLOCK) for n in disk.stored_blocks("log")]


def _slots(disk):
    with Drive(disk).view() as view:
        return {spot for oid in view.oids() if not is_map_object(oid) for spot in view.pages(oid)}


def _spare(disk):
    return [spot for part in segment_damage.KEPT_TWICE for spot in part(disk)]


def _both(spots):
    return lambda disk: [
        Spot(path + end, at) for path, at in spots(disk) for end in ("", ".second")
    ]


def _each(spots, change):
    def apply(disk, earlier):
        found = spots(disk)
        assert found, "the damage hits nothing"
        for path, offset in found:
            change(disk, path, offset, earlier)

    return apply


def _flip(spots):
    return _each(spots, lambda disk, path, offset, _: disk.rot(path, offset + 30))


def _unreadable(spots):
    return _each(spots, lambda disk, path, offset, _: disk.make_unreadable(path, offset))


def _lose_write(disk, path, offset, earlier):
    old = earlier.after_power_cut(path, offset // BLOCK)[-1]
    disk.replace_block(path, offset // BLOCK, old or bytes(BLOCK))


def _files(*names):
    """Choose files by their paths, or by their directories."""
    return lambda disk: [Spot(p, 0) for p in disk.paths() if {p, p.partition("/")[0]} & {*names}]


def _stale(*names):
    def roll_back(disk, path, _, earlier):
        put_file(disk, path, earlier if earlier.exists(path) else None)

    return _each(_files(*names), roll_back)


def _missing(*names):
    return _each(_files(*names), lambda disk, path, *_: remove_file(disk, path))


def _truncated(*names):
    return _each(_files(*names), lambda disk, path, *_: put_file(disk, path, None))


def _fatal(apply, **more):
    return Damage(apply, Reach.ALL, hits_shards=True, may_be_fatal=True, **more)


_MANIFESTS = "manifest", "manifest.second"
DAMAGES = {
    **layout.DAMAGES,
    "flip-data": Damage(_flip(_data), Reach.TARGET, while_running=True),
    "flip-map": Damage(_flip(_maps), Reach.ALL, while_running=True),
    "flip-slots": Damage(_flip(_both(_slots)), Reach.ALL, while_running=True),
    "flip-spare": Damage(_flip(_spare), while_running=True),
    "flip-log-confirmed": Damage(_flip(_confirmed), Reach.ALL, needs_crash=True),
    "flip-log-data": Damage(_flip(_logged), Reach.ALL, needs_crash=True),
    "unreadable-data": Damage(_unreadable(_data), Reach.TARGET, while_running=True),
    "unreadable-log": Damage(_unreadable(_whole_log), Reach.ALL),
    "unreadable-spare": Damage(_unreadable(_spare), while_running=True),
    "lost-write": Damage(_each(_data, _lose_write), Reach.TARGET, while_running=True),
    "stale-manifest": Damage(_stale("manifest")),
    "stale-table": Damage(_stale("tables/0")),
    "missing-spare": Damage(_missing("manifest", "tables/0", "watermark")),
    "truncated-spare": Damage(_truncated("manifest", "tables/0")),
    "flip-index": _fatal(_flip(_both(segment_damage.pages))),
    "stale-manifests": _fatal(_stale(*_MANIFESTS)),
    "stale-tables": _fatal(_stale("tables")),
    "stale-log": Damage(_stale("log"), Reach.ALL),
    "stale-segments": Damage(_stale("segments"), Reach.ALL),
    "stale-store": Damage(
        _stale(*_MANIFESTS, "log", "watermark", "tables", "segments"), Reach.ALL, is_rollback=True
    ),
    "missing-log": Damage(_missing("log"), Reach.ALL),
    "truncated-log": Damage(_truncated("log"), Reach.ALL),
    "missing-segments": Damage(_missing("segments"), Reach.ALL),
    "truncated-segments": Damage(_truncated("segments"), Reach.ALL),
}
