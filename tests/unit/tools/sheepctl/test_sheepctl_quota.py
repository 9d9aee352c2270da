"""`sheepctl quota`, and how the front ends report a refusal."""

from grpc import StatusCode

from e2e.soak import slow
from ebs.api_errors import from_sheepfs, refusal
from fakes.snapshot_taker import KEYS
from sheepfs.core.errors import QuotaExceededError
from sheepfs.core.records import HolderRecord
from sheepfs_csi.status import code_of


@slow
def test_a_quota_is_set_met_and_removed(sheepctl):
    assert "was created" in sheepctl("quota set team/ --size 3G --snapshots 5").err
    sheepctl.good("vdi create team/a 2G")
    refused = sheepctl("vdi create team/b 2G --json")
    assert (refused.code, refused.json["error"]["code"]) == (1, "quota_exceeded")
    assert "have 2 GiB of 3 GiB" in refused.err
    sheepctl.put(KEYS.holder(9), HolderRecord(1, "old:1:/mnt", "client", features="scale").encode())
    lowered = sheepctl("quota set team --size 1G --json")
    assert "old:1:/mnt" in lowered.err
    assert lowered.json == {
        "folder": "team",
        "size": 2 << 30,
        "max_size": 1 << 30,
        "snapshots": 0,
        "max_snapshots": 5,
        "state": "over",
    }
    assert " ".join(sheepctl.good("quota list").out.split()).endswith("team 2 GiB 1 GiB 0 5 over")
    sheepctl.good("quota remove team")
    assert sheepctl.good("quota list --json").json == []


@slow
def test_bad_input_changes_nothing(sheepctl):
    for line in ("team", "team --size lots", "team --snapshots=-1", "a@b --size 1G"):
        sheepctl.bad(2, f"quota set {line}")
    sheepctl.bad(2, "quota set --size 1G", "")
    assert "no folder" in sheepctl.bad(1, "quota remove team")
    assert [key for key in sheepctl.server.keys if key.startswith(KEYS.root)] == [KEYS.config]


def test_platforms_do_not_take_a_refusal_for_a_fault():
    error = QuotaExceededError("quota exceeded")
    assert code_of(error) is StatusCode.RESOURCE_EXHAUSTED
    assert [refusal(from_sheepfs(error), api, "1").status for api in ("ec2", "ebs")] == [400, 402]
