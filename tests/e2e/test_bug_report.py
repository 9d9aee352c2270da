"""`sheepctl report` on a cluster with certificates and sealed secrets, while it dies."""

import json

import pytest

from e2e.soak import in_soak

pytestmark = [pytest.mark.e2e, in_soak]


def test_a_report_has_no_secret_of_a_real_cluster(new_cluster, tmp_path):
    cluster = new_cluster(secure=True).cluster
    sheepctl, key, slips = cluster.sheepctl, tmp_path / "key", tmp_path / "slips.log"
    sheepctl("backup", "target", "add", "nas", f"{tmp_path}/nas", f"--key-file={key}")
    sheepctl("alert", "add", "http://ann:chosen-word@127.0.0.1:1/hook")
    sheepctl("cluster", "key", f"--out={tmp_path}/cluster.key")
    user = sheepctl("console", "user", "create", "ann", "--json").stdout
    ebs = sheepctl("ebs", "key", "create", "terraform", "--json").stdout
    files = key, tmp_path / "cluster.key", cluster.identity / "identity.key"
    keys = "".join(file.read_text() for file in files)
    planted = [line for line in keys.splitlines() if line and not line.startswith("#")]
    planted += [json.loads(user)["password"], "chosen-word"]
    planted += [next(value for name, value in json.loads(ebs).items() if "secret" in name.lower())]

    def report(slip):
        slips.write_text(keys + user + ebs + slip)
        logs = (f"--log={path}" for path in (slips, cluster.nodes[1].log, cluster.etcd.log))
        text = sheepctl("report", "-", *logs).stdout
        assert not [secret for secret in planted if secret in text]
        assert f"the log {cluster.nodes[1].log} ==" in text
        return text

    cluster.nodes[3].kill()
    assert '"code": "node-down"' in report("the sealed chosen-word")
    cluster.etcd.kill()
    assert "Missing: the cluster: " in report("http://ann:chosen-word@127.0.0.1:1/hook")
