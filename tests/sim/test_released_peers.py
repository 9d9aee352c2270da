"""Stories in which one node runs the last release with object files (I17)."""

from contextlib import contextmanager
from unittest.mock import patch

import pytest

from e2e.soak import in_soak, slow
from sheepfs.core.geometry import BLOCKS_PER_OBJECT, is_map_object
from sim import test_segment_crashes as crashes
from sim import world as worlds
from sim.converting import Conversions
from sim.packed_cluster import BLOCKS, with_packs
from sim.test_origins import heir, make, member, refill, template
from storaged.daemon import Daemon
from storaged.store.format import MAX_BASES

pytestmark = slow


@contextmanager
def released(name):
    with Conversions(is_due=lambda: False).installed():
        former = worlds.Daemon

        def daemon(options, machine):
            return (former if options.zone == name else Daemon)(options, machine)

        with patch.object(worlds, "Daemon", daemon):
            yield


@pytest.mark.parametrize("name", ["n1", "n2"])
def test_both_versions_agree_after_a_crash(name):
    with released(name):
        crashes.test_members_agree_on_versions_lineages_and_tables()


@pytest.mark.parametrize("kept", [1, 3, pytest.param(300, marks=in_soak)])
def test_it_shares_the_blocks_of_over_255_layers(kept):
    async def story(world, cold):
        *sources, node = world.nodes
        hours = [heir(n, n - 1, n) for n in range(1, 300)]
        clones = [heir(300 + n, 299, n) for n in range(4)]
        await make(cold, sources, [template(1), *hours, *clones], [*map(member, range(300 - kept))])
        await refill(world, cold, node)
        paths = [p for p in node.disk.paths("objects") if not is_map_object(int(p[-16:], 16))]
        assert len(paths) == len(cold.objects(sources[0]))
        stored = sum(n < BLOCKS_PER_OBJECT for path in paths for n in node.disk.blocks_of(path))
        # An object file with too many bases copies the least used one.
        assert stored == BLOCKS + 304 + max(0, kept - 1 - MAX_BASES)

    with released("n3"):
        with_packs(story)
