"""After a downgrade, the code of 31ff734b reads this version's partial shards and `scrub.json`."""

import subprocess
import sys

from releases import unpack
from unit.storaged.cold import samples
from unit.storaged.cold.samples import CLUSTER, ID
from unit.storaged.scrub import test_saved_state

READER = f"""
import os, sys
from pathlib import Path
from sheepfs.core.errors import CorruptError
from storaged.cold.pack_format import decode_header, decode_shard
from storaged.scrub import findings

def is_good(check, *arguments):
    try:
        check(*arguments)
    except CorruptError:
        return False
    return True

assert findings.__file__.startswith(os.environ["PYTHONPATH"])
shard, state = (Path(path).read_bytes() for path in sys.argv[1:])
assert not is_good(decode_shard, {CLUSTER}, {ID}, 0, shard)
header = decode_header({CLUSTER}, {ID}, 0, shard)
pages = [shard[at : at + 4096] for at in range(header.pack.header_size(0), len(shard), 4096)]
assert [n for n, page in enumerate(pages) if is_good(header.check, n, 1, page)] == [0, 2, 3, 4]
problems = findings.decode(state, 0.0, 0.0)[1].problems.values()
assert [(each.what, each.blocks) for each in problems] == [("damaged", (0, 70)), ("unequal", ())]
"""


def test_unknown_pages_are_damaged_and_new_fields_are_skipped(tmp_path):
    files = samples.STORED / "partial.0", test_saved_state.STORED / "with_entries"
    env = unpack("31ff734b", tmp_path)
    subprocess.run([sys.executable, "-c", READER, *files], env=env, cwd=tmp_path, check=True)
