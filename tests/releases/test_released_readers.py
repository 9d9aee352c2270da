"""Each release that may run beside this version decodes what it writes to etcd (I17)."""

import json
import subprocess
import sys
from dataclasses import MISSING, fields, replace
from importlib import import_module
from pathlib import Path

import pytest
import trio

from e2e.soak import always_or_in_soak, slow
from fakes.snapshot_taker import KEYS
from releases import LATEST, ROLLING, unpack
from sheepfs.core.clustermap import ClusterMap, Node, NodeState, PlacementGroup, Sickness
from sheepfs.core.record_format import Record
from sheepfs.core.unwritten import Unwritten
from storaged.leader.decision import decide
from storaged.membership.membership import Announcer, ensure_config, register
from storaged.membership.unmounted import note_place

pytestmark = slow


OLDEST, *BETWEEN, _ = ROLLING
ROOT = Path(__file__).parents[2]
SAMPLES = {"int": 1 << 20, "float": 7.5, "str": "x", "bool": True, "dict[str, str]": {"a": "1"}}


@pytest.fixture(scope="module", params=always_or_in_soak([OLDEST, LATEST], BETWEEN))
def release(request):
    return request.param


@pytest.fixture(scope="module")
def decode(release, tmp_path_factory):
    env = unpack(release, tmp_path_factory.mktemp(release))

    def decode(rows):
        asked = json.dumps([(label, name, data.decode()) for label, name, data in rows])
        argv = [sys.executable, Path(__file__).with_name("decoder.py")]
        return json.loads(subprocess.check_output(argv, input=asked, env=env, text=True))

    return decode


def record_classes():
    for file in (*ROOT.glob("sheepfs/**/*.py"), *ROOT.glob("storaged/**/*.py")):
        if "(Record):" in file.read_text():
            module = import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
            for kind in vars(module).values():
                if kind in Record.__subclasses__() and kind.__module__ == module.__name__:
                    yield kind


def samples():
    """Yield each record with its defaults, and with each field that these leave out."""
    for kind in record_classes():
        name, own = kind.__name__, [each for each in fields(kind) if each.name != "unknown"]
        required = [each for each in own if each.default is each.default_factory is MISSING]
        record = kind(**{each.name: SAMPLES[each.type] for each in required})
        yield name, name, record.encode()
        written = json.loads(record.encode())
        for each in own:
            if each.name not in written:
                more = json.dumps(written | {each.name: SAMPLES[each.type]})
                yield f"{name}.{each.name}", name, more.encode()


def test_no_field_is_refused(decode):
    errors = decode(samples())
    assert len(errors) > 30
    refused = {label: error for label, error in errors.items() if error}
    assert not refused


async def test_a_daemon_that_starts_among_older_ones_is_understood(
    decode, fake_etcd, tmp_path, autojump_clock
):
    cluster = (await ensure_config(fake_etcd, KEYS)).cluster
    node = await register(fake_etcd, KEYS, "uuid", None)
    await note_place(fake_etcd, KEYS, node, tmp_path)
    nodes = {n: Node(n, state, "old:7000", 1, "z", 1.0) for n, state in enumerate(NodeState, 2)}
    older = ClusterMap(1, cluster, nodes, {3: (PlacementGroup(1, (2,), (3,), (4,), 1),)})
    me = Announcer(fake_etcd, KEYS, cluster, node, "new:7000", "z", 1.0, device_class="hdd")
    with trio.move_on_after(1):
        await me.run()
    led = decide(older, {node: me.record}, set(), [3], 1, [], 0.0, classes={"hot": "hdd"})
    led = replace(led, sick={2: Sickness(1, "slow")})
    (group,) = led.pools[3]
    marks = {(3, 0): Unwritten(True, standby=(3,), behind=(3,), earlier=(4,))}
    led = replace(led, pools={3: (replace(group, former=(5,)),)}, unwritten=marks)
    rows = [("map", "ClusterMap", older.encoded), ("next map", "ClusterMap", led.encoded)]
    kinds = {KEYS.config: "ClusterConfig", KEYS.nodes: "NodeRecord", KEYS.alive: "AliveRecord"}
    for prefix, name in kinds.items():
        rows += [(kv.key, name, kv.value) for kv in (await fake_etcd.list(prefix))[0]]
    errors = decode(rows)
    assert set(errors.values()) == {""}, errors
