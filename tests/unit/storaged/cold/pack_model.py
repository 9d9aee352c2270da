"""Every order of packing, adopting, writing, copying, flushing, resyncing and collecting.

A group has one block of a base and of its heir (pack_model_disk.py), and packs of 2+1 shards. Any
`sync` member may pack at any time. Checked in every state, for each `sync` member, as it runs and
after every possible crash and replay: the block has the right bytes, no flushed write is lost, and
each pack that it names has all of its shards.

The rules that heirs and the intent log add, besides those of the disk:
- A member answers a census with what it named at one instant, and only after a checkpoint that
  began later. A client's flush is not enough, because it skips deletions.
- An heir adopts a block only if its own checksum is the pack's; the base's version proves nothing.
- Each switch of a source to a pack checks the group's `changed`, an heir's too.
- A node that joins compares the packs of each object, and copies no base before that.

Left out: several blocks, chains of heirs, packs of an heir's own blocks, torn headers, damage,
peering, moves and rebuilds of shards, liveness. Members learn of a new map at once; a node that is
voted out goes on without knowing. A checkpoint for a census is one step, and so is `before_change`.

All extensions together have too many states. Run
`python -m unit.storaged.cold.pack_model` in tests/ with these;
each takes about a minute at most:
    --members 1 --cached 1 --faults 1 --writes 1 --heir --log --reclaim
    --members 2 --cached 1 --faults 1 --writes 1 --log
    --members 2 --faults 1 --heir --reclaim
    --members 2 --writes 1 --heir
    --members 3 --faults 1 --writes 1
    --members 3 --heir
"""

import argparse
import sys
import time
from collections import deque, namedtuple
from functools import cache
from itertools import product

from unit.storaged.cold import pack_model_disk as disks
from unit.storaged.cold.pack_model_disk import (
    ABSENT,
    BASE,
    HEIR,
    INHERITED,
    NAMES,
    OWN,
    is_pack,
    put,
)

BUGS = (
    "adopt_with_k_shards", "shard_not_synced", "adopt_other_version", "punch_before_header",
    "job_outlives_epoch", "join_trusts_own_packs", "layout_from_joining", "census_skips_building",
    "census_skips_disk", "census_skips_joining", "census_skips_transfer", "census_once",
    "census_across_epochs",
    # Heirs.
    "heir_forgotten_at_punch", "pending_heir_forgotten", "heir_released_before_sync",
    "reclaim_skips_heirs", "unpack_skips_heirs", "heir_adopts_by_version_of_base",
    "heir_adopts_in_later_epoch", "join_trusts_packs_of_heir", "copy_of_unchecked_base",
    "census_scans_objects",
    # Flushes and the intent log.
    "census_flushes_first", "census_flushes_to_log", "header_claims_hole", "replay_keeps_pack",
    "adoption_revokes_entries", "adoption_counts_as_flush", "revoke_before_header",
)  # fmt: skip
K, SHARDS = 2, 3

Config = namedtuple(
    "Config",
    "members cached packs faults writes heir log reclaim bug",
    defaults=(2, 0, 1, 0, 0, False, False, False, None),
)
"""What to explore.

cached: members with a page cache. The others make each step durable at once, which saves states.
faults: crashes, partitions and power cuts. One more crash is checked in every state anyway.
writes: overwrites of the base. If there are any, the heir is overwritten too, once.
"""
Node = namedtuple("Node", "role is_cached disk equal job census")
"""A member. `equal`: the objects that are in sync while it joins. `census`: how far it answered."""
Job = namedtuple("Job", "kind which version source")
Pack = namedtuple("Pack", "version sent stored")
State = namedtuple("State", "nodes packs listed faults")
"""`listed`: the pack that a census has found. It may be dropped once no node has a `census`."""


def first_state(config):
    nodes = tuple(
        Node("sync", i < config.cached, disks.FIRST_DISK, frozenset(), None, None)
        for i in range(config.members)
    )
    return State(nodes, (), None, config.faults)


def objects(config):
    return (BASE, HEIR) if config.heir else (BASE,)


def with_disk(node, disk, bug):
    disk = disks.answered(disk, bug) if node.is_cached else disks.checkpointed(disk)
    return node._replace(disk=disk)


def found_equal(node, which):
    return node._replace(equal=node.equal | {which}) if node.role == "joining" else node


# -- what a member does alone ---------------------------------------------------------------


def disk_steps(node, packs, config):
    disk, bug = node.disk, config.bug
    base, heir = disk
    in_sync = node.equal if node.role == "joining" else (BASE, HEIR)
    if BASE in in_sync and heir.source == ABSENT and base.version in range(config.writes):
        yield "write base", disks.replaced(disk, BASE, base.version + 1, OWN, bug)
    if HEIR in in_sync and config.writes and heir.version not in (ABSENT, disks.HEIR_VERSION):
        yield "write heir", disks.replaced(disk, HEIR, disks.HEIR_VERSION, OWN, bug)
    # Holding the base for an adoption does not stop a copy: `Copies.is_ready` does not ask.
    can_be_copied = config.heir and base.source != ABSENT and base.pending is None
    is_trusted = BASE in in_sync or bug == "copy_of_unchecked_base"
    if can_be_copied and is_trusted and heir == disks.NO_FILE:
        yield "copy", disks.copied(disk)
    if disks.may_punch(disk, bug):
        yield "punch", disks.punched(disk, bug)
    for which, file in enumerate(disk):
        if file.source == INHERITED or (is_pack(file.source) and packs[file.source].stored >= K):
            yield f"unpack {NAMES[which]}", disks.replaced(disk, which, file.version, OWN, bug)
        if config.reclaim and file.source != ABSENT:
            yield f"reclaim {NAMES[which]}", disks.replaced(disk, which, ABSENT, ABSENT, bug)
    yield from disks.flush_steps(disk, config.log, bug)


def adoption_steps(node, config):
    """Switch the base and its heir one by one, in any order, with no flush before."""
    job, bug = node.job, config.bug
    base, heir = node.disk
    is_same = base.version == job.version or bug == "adopt_other_version"
    if is_same and base.source not in (ABSENT, job.source) and job.kind != "stale":
        after = with_disk(node, disks.adopted(node.disk, BASE, job.source, bug), bug)
        yield "adopt base", after if config.heir else after._replace(job=None)
    compared = base if bug == "heir_adopts_by_version_of_base" else heir
    if heir.source == INHERITED and compared.version == job.version:
        yield "adopt heir", with_disk(node, disks.adopted(node.disk, HEIR, job.source, bug), bug)


def job_steps(node, packs, config):
    job, bug = node.job, config.bug
    yield "end job", node._replace(job=None), packs
    if job.kind == "resync":
        disk = disks.replaced(node.disk, job.which, job.version, job.source, bug)
        yield "patch", found_equal(with_disk(node, disk, bug), job.which)._replace(job=None), packs
        return
    pack = packs[job.source]
    if job.kind == "pack" and pack.sent < SHARDS:
        name, count = ("put last shard", SHARDS - K) if pack.sent else ("put k shards", K)
        more = Pack(pack.version, pack.sent + count, pack.stored + count)
        yield name, node, put(packs, job.source, more)
        if pack.sent < K or bug != "adopt_with_k_shards":
            return
    for name, after in adoption_steps(node, config):
        yield name, after, packs


@cache
def own_steps(node, packs, config):
    """Return (name, node, packs) for each step that concerns no other node."""
    found = [
        (name, with_disk(node, disk, config.bug), packs)
        for name, disk in disk_steps(node, packs, config)
    ]
    base = node.disk[BASE]
    if node.job:
        found += job_steps(node, packs, config)
    elif node.role == "sync" and len(packs) < config.packs and base.source != ABSENT:
        begun = node._replace(job=Job("pack", BASE, base.version, len(packs)))
        found.append(("pack", begun, (*packs, Pack(base.version, 0, 0))))
    if len(node.equal) == len(objects(config)) and all(map(disks.is_clean, node.disk)):
        found.append(("promote", node._replace(role="sync", equal=frozenset()), packs))
    return found


# -- transfers ------------------------------------------------------------------------------


def is_equal(own, theirs, which, bug):
    is_trusted = bug == ("join_trusts_own_packs", "join_trusts_packs_of_heir")[which]
    has_other_pack = is_pack(own.source) and own.source != theirs.source
    return own.version == theirs.version and (is_trusted or not has_other_pack)


@cache
def peer_steps(node, role, disk, config):
    """Return (name, node) for each step that asks a peer with this role and disk."""
    found, bug = [], config.bug
    # A transfer after the first answer fails the second round, as if there had been no census.
    is_counted = node.census in ("noted", "answered") and bug != "census_once"
    may_begin = node.role != "out" and node.job is None and not is_counted
    for which in objects(config) if role == "sync" else ():
        name, theirs = NAMES[which], disk[which]
        is_unchecked = node.role == "joining" and which not in node.equal
        if is_unchecked and is_equal(node.disk[which], theirs, which, bug):
            found.append((f"{name} equals that of", found_equal(node, which)))
        if may_begin:
            job = Job("resync", which, theirs.version, theirs.source)
            if job.source == INHERITED:
                job = job._replace(source=OWN)  # Sharing with the base here is the step "copy".
            found.append((f"resync {name} from", node._replace(job=job)))
    may_give = role == "sync" or (role == "joining" and bug == "layout_from_joining")
    if may_begin and may_give and is_pack(disk[BASE].source):
        job = Job("adopt", BASE, disk[BASE].version, disk[BASE].source)
        found.append(("layout from", node._replace(job=job)))
    return found


# -- census ---------------------------------------------------------------------------------


def objects_to(node, pack, looked_at, bug):
    if job := node.job:
        if job.kind != "pack" and bug != "census_skips_transfer":
            return True
        if job.kind == "pack" and job.source == pack and bug != "census_skips_building":
            return True
    return any(node.disk[which].source == pack for which in looked_at)


@cache
def answer_step(node, pack, bug):
    """Return the name of a member's next step in a census, and the node; None if it objects."""
    before, after = {
        "census_flushes_first": ((), (BASE, HEIR)),
        "census_scans_objects": ((HEIR,), (BASE,)),
    }.get(bug, ((BASE, HEIR), ()))
    if node.census == "asked":
        if objects_to(node, pack, before, bug):
            return None
        if bug == "census_flushes_first":
            node = node._replace(disk=disks.checkpointed(node.disk))
        is_done = not (node.is_cached or after)
        return "note names", node._replace(census="answered" if is_done else "noted")
    if after and objects_to(node, pack, after, bug):
        return None
    if bug == "census_flushes_to_log":
        node = with_disk(node, disks.flushed_as_for_a_client(node.disk), bug)
    elif bug not in ("census_skips_disk", "census_flushes_first"):
        node = node._replace(disk=disks.checkpointed(node.disk))
    return "answer", node._replace(census="answered")


def without_census(nodes):
    return tuple(node._replace(census=None) for node in nodes)


def census_steps(s, bug):
    if s.listed is None:
        roles = ("sync",) if bug == "census_skips_joining" else ("sync", "joining")
        for number, pack in enumerate(s.packs):
            if pack.stored:
                nodes = tuple(n._replace(census="asked") if n.role in roles else n for n in s.nodes)
                yield f"list pack {number}", State(nodes, s.packs, number, s.faults)
        return
    if not any(node.census for node in s.nodes):
        gone = s.packs[s.listed]._replace(stored=0)
        yield "drop", State(s.nodes, put(s.packs, s.listed, gone), None, s.faults)
    for i, node in enumerate(s.nodes):
        if node.census in ("asked", "noted") and (step := answer_step(node, s.listed, bug)):
            nodes = put(s.nodes, i, step[1])
            # The second round follows at once: a later one could only refuse more.
            if all(each.census in (None, "answered") for each in nodes):
                nodes = without_census(nodes)
            yield f"{i}: {step[0]}", State(nodes, *s[1:])


# -- faults ---------------------------------------------------------------------------------


@cache
def in_new_epoch(node, role, bug):
    job = node.job
    if job and role != "out" and bug != "job_outlives_epoch":
        is_kept = bug == "heir_adopts_in_later_epoch" and job.kind != "resync"
        job = job._replace(kind="stale") if is_kept else None
    census = node.census if bug == "census_across_epochs" else None
    return Node(role, node.is_cached, node.disk, frozenset(), job, census)


def new_epoch(s, roles, bug):
    nodes = tuple(in_new_epoch(n, role, bug) for n, role in zip(s.nodes, roles, strict=True))
    is_void = any(node.census for node in s.nodes) and bug != "census_across_epochs"
    return State(nodes, s.packs, None if is_void else s.listed, s.faults)


@cache
def restarts(node, packs, bug):
    found = disks.after_crash(node.disk, tuple(pack.version for pack in packs), bug)
    return [node._replace(disk=disk, job=None) for disk in found]


def membership_steps(s, bug):
    roles = tuple(node.role for node in s.nodes)
    for i, node in enumerate(s.nodes):
        if node.role == "out":
            yield f"{i}: return", new_epoch(s, put(roles, i, "joining"), bug)
        if not s.faults:
            continue
        hit = State(s.nodes, s.packs, s.listed, s.faults - 1)
        if node.role != "out" and "sync" in (rest := put(roles, i, "out")):
            yield f"{i}: cut off", new_epoch(hit, rest, bug)
            for after in restarts(node, s.packs, bug):
                dead = State(put(s.nodes, i, after), *hit[1:])
                yield f"{i}: crash", new_epoch(dead, rest, bug)
        if node.role == "sync":
            if bug == "shard_not_synced":
                hit = hit._replace(packs=tuple(pack._replace(stored=0) for pack in s.packs))
            alone = put(("out",) * len(roles), i, "sync")
            for nodes in product(*(restarts(each, s.packs, bug) for each in s.nodes)):
                yield f"power cut, {i} is back first", new_epoch(State(nodes, *hit[1:]), alone, bug)


# -- the search -----------------------------------------------------------------------------


def steps(s, config):
    nodes, packs, listed, faults = s
    for i, node in enumerate(nodes):
        for name, after, new_packs in own_steps(node, packs, config):
            yield f"{i}: {name}", State(put(nodes, i, after), new_packs, listed, faults)
        for j, peer in enumerate(nodes):
            for name, after in peer_steps(node, peer.role, peer.disk, config) if j != i else ():
                yield f"{i}: {name} {j}", State(put(nodes, i, after), packs, listed, faults)
    yield from census_steps(s, config.bug)
    yield from membership_steps(s, config.bug)


@cache
def is_disk_safe(disk, packs, bug):
    versions = tuple(pack.version for pack in packs)
    if any(disks.read(f.source, f.data, disk[BASE].data, versions) != f.version for f in disk):
        return False
    return all(
        (found.version in file.allowed or disks.may_lose_base(file, found.source))
        and (not is_pack(found.source) or packs[found.source].stored == SHARDS)
        for outcome in (disk, *disks.after_crash(disk, versions, bug))
        for file, found in zip(disk, outcome, strict=True)
    )


def is_safe(s, bug):
    return all(is_disk_safe(node.disk, s.packs, bug) for node in s.nodes if node.role == "sync")


def explore(config):
    """Return the number of states, and the shortest story that ends unsafe; () if none does."""
    numbers = {}

    def key(s):
        # States that differ only in the numbering of their nodes are one.
        found = numbers.setdefault(s[1:], len(numbers))
        for number in sorted([numbers.setdefault(node, len(numbers)) for node in s.nodes]):
            found = found << 32 | number
        return found

    start = first_state(config)
    seen, queue = {key(start)}, deque([(start, ())])
    while queue:
        s, story = queue.popleft()
        for name, after in steps(s, config):
            if (found := key(after)) not in seen:
                if not is_safe(after, config.bug):
                    return len(seen), (*story, name)
                seen.add(found)
                queue.append((after, (*story, name)))
    return len(seen), ()


def follow(config, story):
    """Return the states that a story may end in; none if one of its steps is impossible."""
    states = {first_state(config)}
    for wanted in story:
        states = {after for s in states for name, after in steps(s, config) if name == wanted}
    return states


def main():
    parser = argparse.ArgumentParser(
        description="Explore one configuration. Exit 0: it is safe, or the planted bug is found."
    )
    for name, default in Config._field_defaults.items():
        if name == "bug":
            parser.add_argument("--bug", choices=BUGS)
        elif default is False:
            parser.add_argument(f"--{name}", action="store_true")
        else:
            parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    config = Config(**vars(parser.parse_args()))
    count, story = explore(config)
    print(f"{count} states in {time.process_time():.0f} s: {'; '.join(story) or 'safe'}")
    return int(bool(story) != bool(config.bug))


if __name__ == "__main__":
    sys.exit(main())
