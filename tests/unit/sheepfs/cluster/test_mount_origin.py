"""The next process of a mount serves the same cluster, or none."""

import os
from types import SimpleNamespace

import pytest

from fakes.memory_etcd import FakeEtcd
from sheepfs.cluster.connecting import join
from sheepfs.cluster.mount_origin import record_cluster
from sheepfs.core.errors import UsageError
from sheepfs.core.keys import Keys
from sheepfs.core.kv import Put, Transaction
from sheepfs.core.records import EventRecord, OpenerRecord
from sheepfs.metadata.catalog import Catalog
from sheepfs.metadata.event_log import EventRecords
from sheepfs.mount.__main__ import _trial_journal, parse
from sheepfs.runtime.journal import CLUSTER, Journal, create_file, peek
from storaged.membership.membership import ensure_config

KEYS = Keys("test")
OWNER = "host:7:/mnt"


@pytest.fixture
def journal():
    file = create_file()
    journal = Journal(file)
    journal.change({"owner": OWNER})
    yield journal
    os.close(file)


async def test_another_cluster_of_the_same_name_is_refused_before_and_after_the_takeover(journal):
    await record_cluster(journal, "own", Catalog(FakeEtcd(), KEYS), None)
    config = await ensure_config(other := FakeEtcd(), KEYS)
    settings = parse(["/mnt", "-o", f"cluster_id={config.cluster}"])
    for successor in _trial_journal(settings, journal.file), Journal(journal.file):
        with pytest.raises(UsageError, match=r"belongs to cluster test \(own\)"):
            async with join(other, "test", OWNER, journal=successor):
                pytest.fail("it was let in")


@pytest.mark.parametrize("writable", [False, True])
async def test_open_files_of_an_older_version_need_a_record_in_the_cluster(journal, writable):
    journal.change({"init": "00", "files": {"1": [2, writable, 0]}})
    catalog = Catalog(FakeEtcd(), KEYS)
    with pytest.raises(UsageError, match="-o cluster_id=own"):
        await record_cluster(journal, "own", catalog, None)
    assert CLUSTER not in peek(journal.file)
    if writable:
        opener = Put(KEYS.opener(2, OWNER), OpenerRecord(OWNER, True, False).encode())
        await catalog.store.commit(Transaction([], [opener]))
    else:
        event = EventRecord(0, 0.0, OWNER, "mounted", "info", "", {})
        await EventRecords(catalog.records).add([event])
    await record_cluster(journal, "own", catalog, None)
    assert peek(journal.file)[CLUSTER] == {"id": "own", "name": "test"}


async def test_an_idle_older_process_is_found_by_its_reports(journal, autojump_clock):
    async def call_json(*_, **__):
        return {"mounts": mounts}

    journal.change({"init": "00"})
    catalog, mounts = Catalog(FakeEtcd(), KEYS), [{"mount": "another"}]
    router = SimpleNamespace(all_links=lambda: [SimpleNamespace(call_json=call_json)])
    trial = _trial_journal(parse(["/mnt"]), journal.file)
    with pytest.raises(UsageError, match="no record of this mount"):
        await record_cluster(trial, "own", catalog, router)
    mounts.append({"mount": OWNER})
    await record_cluster(trial, "own", catalog, router)
