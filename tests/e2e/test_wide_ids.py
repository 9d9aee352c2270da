"""A mounted family on both sides of the first wide layer id, with disk ids above 2^31."""

import os

import trio

from e2e import forked
from e2e.disk_contents import change, content, expect
from e2e.packed_site import WAIT_S, digest, packed_site
from e2e.soak import only_at_full_length
from fakes.drive import Drive
from sheepctl.quickstart.processes import wait_for
from sheepfs.core.geometry import MAX_LAYER, MAX_SERIAL, MAX_VDI_SIZE, layer_of
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.metadata.etcd import Etcd


async def age(site):
    last = {"layer": MAX_SERIAL - 1, "vdi": 3_000_000_000}
    async with Etcd(site.cluster.etcd_address) as store:
        puts = [Put(Keys("default").counter(name), b"%d" % n) for name, n in last.items()]
        await store.commit(Transaction([], puts))


def layers(site):
    return {layer_of(oid) for path in site.directories for oid in Drive(path).objects()}


def grow_and_reclaim(site):
    before = layers(site)
    site.ask("vdi clone vm@b big")
    site.write("big", pieces := {20 << 40: b"beyond the end"})
    site.ask("vdi resize big 1024T")
    site.write("big", last := {MAX_VDI_SIZE - 4: b"last"})
    site.ask("vdi snapshot big --tag s")
    with site.file("big@s").open("rb") as file:
        for offset, data in (pieces | last).items():
            assert os.pread(file.fileno(), len(data), offset) == data
    site.ask("snapshot delete big@s --now")
    site.ask("vdi delete big --now")
    wait_for(lambda: layers(site) <= before, WAIT_S, "the reclaim")


@only_at_full_length
def test_a_family_crosses_the_boundary(tmp_path):
    export, out = tmp_path / "etcd.json", tmp_path / "out.raw"
    with packed_site(tmp_path, "2+1", spares=1) as site:
        disks = {"vm": content(1)}
        site.packed_disk("vm", disks["vm"])
        trio.run(age, site)
        for seed, tag in enumerate("abc"):
            site.ask(f"vdi snapshot vm --tag {tag}")
            disks |= {f"vm@{tag}": disks["vm"], "vm": change(site, "vm", disks["vm"], seed)}
        site.ask("vdi clone vm@c clone")
        disks["clone"] = change(site, "clone", disks["vm@c"], 5)
        assert min(layers(site)) <= MAX_LAYER < max(layers(site))
        assert "clone.raw" in os.listdir(site.path)
        grow_and_reclaim(site)
        site.ask("node drain 1 --wait")
        site.pack("vm")
        site.ask("node drain 1 --undo")
        site.wait_healthy()
        site.ask("metadata export", export)
        site.stop()
        for name, data in disks.items():
            line = "rescue", name, "--metadata", export, "--out", out, "--force", "--data"
            done = forked.sheepctl([*map(str, (*line, *site.directories[1:]))], WAIT_S, None)
            assert (done.returncode, digest(out.read_bytes())) == (0, digest(data)), done
        site.start()
        expect(site, disks)
        wait_for(lambda: not site.ask("cluster check", check=False).returncode, WAIT_S, "a check")
