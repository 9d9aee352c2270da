"""Seeds draw the sites that the torture test promises."""

from torture.layout import HOST_MIB, SITES, SMALLEST_DRIVE_MIB, draw

LAYOUTS = [draw(seed) for seed in range(100)]


def test_seeds_draw_every_site_and_every_number_of_drives():
    assert {layout.name for layout in LAYOUTS} == set(SITES)
    hosts = [host for layout in LAYOUTS for host in layout.storage_hosts]
    assert {len(host.nodes) for host in hosts} == {1, 2, 3, 4}
    assert min(size for host in hosts for size in host.nodes.values()) >= SMALLEST_DRIVE_MIB
    assert max(sum(host.nodes.values()) for host in hosts) <= HOST_MIB[1]
    assert max(layout.fill_percent for layout in LAYOUTS) == 70


def test_a_site_can_do_without_any_one_host():
    for layout in LAYOUTS:
        assert len(layout.etcd) == 3
        assert len(layout.mounts) == len(layout.storage_hosts) >= layout.copies >= 2
        assert layout.drives.keys() == {*layout.nodes, *layout.etcd}


def test_naming_what_the_seed_would_draw_changes_nothing():
    for seed, layout in enumerate(LAYOUTS):
        assert draw(seed, layout.name, layout.fill_percent) == layout
    assert draw(1, "five", 0).fill_percent == 0
