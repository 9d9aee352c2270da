"""Every code is raised by the real checks, and reaches the status, alerts, metrics and manual."""

import json
import re
from dataclasses import replace

import pytest

from fakes.health_facts import NOW, cluster, facts, members
from harness.paths import REPOSITORY
from sheepctl.findings import exit_code, print_health
from sheepctl.status_text import WIDTH
from sheepfs.admin.backup.state.ages import Age
from sheepfs.admin.backup.state.records import FrozenRecord, LastBackup, RunRecord, ScheduleRecord
from sheepfs.admin.backup.state.status import BackupState, Status
from sheepfs.admin.base.codes import ADVICE, BACKUP_CODES, CODES
from sheepfs.admin.disks.quotas import Quota
from sheepfs.admin.health.alerts.conditions import of_health
from sheepfs.admin.health.alerts.ledger import Debouncer, Ledger
from sheepfs.admin.health.alerts.messages import compose
from sheepfs.admin.health.checks.facts import ColdSettings, PolicyUse
from sheepfs.admin.health.checks.muting import Mute, apply_mutes
from sheepfs.admin.health.checks.verdict import judge
from sheepfs.admin.nodes.lost_mounts import LostMount
from sheepfs.admin.repair.missing_copies import CopiesSurvey, Shortfall
from sheepfs.admin.services.health_metrics import health_metrics
from sheepfs.core.clustermap import HOT, NodeState, PlacementGroup, Sickness
from sheepfs.core.export_record import ExportsRecord
from sheepfs.core.node_status import (
    REMOVAL_AWAITS,
    STALLS,
    NodeReport,
    Trouble,
    failing_disk,
    stalled_disk,
)
from sheepfs.core.pauses import Pauses
from sheepfs.core.pools import make_pool
from sheepfs.core.records import NodeRecord, VdiRecord
from sheepfs.core.restore import Restore
from sheepfs.core.security_records import EncryptionRecord
from sheepfs.core.seen import HighestSeen
from sheepfs.core.stripes import Code, ColdPool, Slot, Stripe
from sheepfs.metadata.loss_records import Loss, LossRecord
from sheepfs.metadata.work_records import WorkRecord
from sheepfs.recovery.admission import DivergedRecord
from sheepfs.recovery.sources import NewerCopyRecord
from unit.sheepfs.monitoring.scraping import parse

MANUAL = (REPOSITORY / "docs/reference/findings.md").read_text()
ROWS = dict(
    re.findall(r"^\|.*?\| `([a-z-]+)` \| (down|degraded|warning|advice) \|", MANUAL, re.MULTILINE)
)

ONE_DOWN = cluster(down=[3], sync=(1, 2))
REBUILDING = cluster(sync=(1, 2), joining=(3,), third={"state": NodeState.RECOVERING})
PAUSES = Pauses(9, 18.0, recur=True)
RESTORE = Restore(7, 0, HighestSeen(), was_in_use=True)
LOSS = Loss(LossRecord(1, NOW, 1, {}, {}, {"3": "back"}))
ENCRYPTING = EncryptionRecord(required=True, key="new", saved_key="new")
OFTEN = ScheduleRecord("*", every_s=300, backup="nas")


def after_run(schedule=OFTEN, **run):
    status = Status("often", schedule, RunRecord(**{"slot": NOW, **run}))
    return facts(backups=BackupState([status]))


def on_drive(encryption):
    return NodeRecord(3, "", host="host3", encryption=encryption)


def backups(**state):
    return facts(backups=replace(after_run().backups, **state))


def cold(*holders, **layout):
    slots = tuple(Slot(node, is_filled=bool(node)) for node in holders)
    return cluster(cold={129: ColdPool(Code(2, len(slots) - 2), (Stripe(7, slots),))}, **layout)


def reported(code):
    return facts(says={"troubles": [Trouble(code, "3", "a daemon's sentence")]})


FROM_DAEMONS = (
    *("node-unreachable", "node-fails-probe", "node-slow", "segments-lost", "groups-outdated"),
    *("reads-wait", "counter-ends", "shard-rebuild-waits"),
)
CASES = {
    **{code: reported(code) for code in FROM_DAEMONS},
    "other": reported("of-a-later-release"),
    "no-nodes": facts(cluster(zones="", pools={})),
    "no-node-answers": facts(silent=[1, 2, 3]),
    "restore-waits": facts(cluster(restore=RESTORE._replace(open_in=7))),
    "restore-holds-space": facts(replace(ONE_DOWN, restore=RESTORE)),
    "copies-missing": facts(copies=CopiesSurvey([Shortfall("vm1.raw", 3, 1)])),
    "copies-uncounted": facts(copies=CopiesSurvey(unchecked=2)),
    "copies-not-visible": facts(copies=CopiesSurvey(forbidden=2)),
    "move-stopped": facts(
        moves={"vm1.raw": VdiRecord(2, 0, 3, 3, 3, 3, is_moving=True, move_problem="no room")}
    ),
    "work-unfinished": facts(unfinished_work=[WorkRecord("host2", failure="a cause")]),
    "disk-doubtful": facts(cluster(), doubts={"vm1.raw": "it may have been rolled back"}),
    "restore-unfinished": facts(cluster(restore=RESTORE)),
    "other-timeline": facts(ONE_DOWN, diverged=[DivergedRecord(3, "ab12", 9, "host3")]),
    "newer-metadata": facts(newer_copies=[NewerCopyRecord("host2", "ab12", "cd34", 9, NOW)]),
    "adoption-due": facts(awaits_adoption=True),
    "etcd-restored": facts(says={"refuses_etcd": True}),
    "etcd-differs": facts(members=members(differs=True)),
    "etcd-full": facts(members=members(alarms=("NOSPACE",))),
    "etcd-alarm": facts(members=members(alarms=("CORRUPT",))),
    "etcd-member-down": facts(members=members(answers=False)),
    "etcd-nearly-full": facts(members=members(size_bytes=9, quota_bytes=10)),
    "etcd-few-descriptors": facts(members=members(open_files=99, most_files=100)),
    "etcd-two-members": facts(members=members()[:2]),
    "etcd-one-member": facts(members=members()[:1], planned_members=3),
    "etcd-not-replicated": facts(members=members()[:1], planned_members=1),
    "etcd-host-full": facts(members=members(), says={"system_total": 1 << 30, "system_free": 0}),
    "etcd-slow": facts(
        members=members(syncs=40, fast_syncs=20), says={"etcd_syncs": {"10.0.0.3": (9, 9)}}
    ),
    "drive-failed": facts(ONE_DOWN, drive="failed"),
    "drive-hangs": facts(ONE_DOWN, silent=[], says={"disk_hangs_s": 40}),
    "drive-failing": facts(says={"unreadable_blocks": 16}),
    "drive-pauses": facts(all_say={"drive_pauses": Pauses()}, says={"drive_pauses": PAUSES}),
    "node-pauses": facts(all_say={"pinged": [1, 2, 3], "silences": {3: PAUSES}}),
    "pauses-widespread": facts(all_say={"drive_pauses": PAUSES}),
    "drive-worn": facts(says={"wear_percent": 90}),
    "drive-smart-warning": facts(says={"smart_problems": ["it predicts its own failure"]}),
    "node-down": facts(ONE_DOWN),
    "node-maintenance": facts(ONE_DOWN, drive="maintenance"),
    "node-sick": facts(cluster(sick={3: Sickness(3, "it is slow")})),
    "node-behind": facts(says={"behind": True}),
    "node-draining": facts(cluster(third={"state": NodeState.DRAINING})),
    "node-recovering": facts(REBUILDING),
    "node-full": facts(says={"free": 0}),
    "node-nearly-full": facts(says={"free": 10}),
    "few-inodes": facts(says={"inodes": {"total": 100, "free": 1}}),
    "few-descriptors": facts(says={"descriptors": {"open": 99, "limit": 100}}),
    "mount-vanished": facts(lost_mounts=[LostMount("vms", "/mnt", ("vm.raw",))]),
    "disk-stalled": facts(says={"troubles": [stalled_disk('a "vm".raw: node 2 is silent')]}),
    "flushes-fail": facts(says={"troubles": [failing_disk("the flushes of vm.raw fail: lost")]}),
    "replicas-unrepairable": facts(says={"scrub": {"unrepairable": 1}}),
    "blocks-corrupt": facts(says={"unrepaired_blocks": 1}),
    "histories-diverged": facts(says={"diverged": 1}),
    "scrub-late": facts(says={"scrub": {"passes": {"deep": {"late_s": 60}}}}),
    "loss-accepted": facts(losses=[LOSS]),
    "lost-node-back": facts(losses=[LOSS]),
    "conversion-stuck": facts(says={"conversion": {"problem": "full"}}),
    "recovery-waits": facts(says={"recovery": {"groups_left": 1, "waits": "paused"}}),
    "recovery-running": facts(REBUILDING, says={"recovery": {"groups_left": 1}}),
    "groups-stopped": facts(cluster(down=[2, 3], sync=(1,))),
    "groups-await-node": facts(cluster(down=[3], sync=(3,))),
    "groups-peering": facts(says={"peering": 1}),
    "groups-await-leader": facts(all_say={"incarnation": 99}),
    "groups-degraded": facts(ONE_DOWN),
    "groups-resyncing": facts(REBUILDING),
    "copies-not-rebuilt": facts(
        replace(ONE_DOWN, pools={3: (PlacementGroup(7, (1, 2), former=(3,)),)})
    ),
    "too-few-nodes": facts(cluster(zones="ab", sync=(1, 2))),
    "too-few-groups": facts(cluster(zones="abcdefghijkl")),
    "zone-vital": facts(cluster(zones="aab")),
    "one-zone": facts(cluster(zones="aaa")),
    "rack-unknown": facts(cluster(racks="xy")),
    "racks-differ": facts(cluster(zones="abcc", racks="wxyz")),
    "rack-vital": facts(cluster(racks="xxy")),
    "rack-small": facts(cluster(racks="xyz", third={"weight": 0.1})),
    "class-too-small": facts(cluster(pools={make_pool(3, "hdd"): (PlacementGroup(7, (1, 2, 3)),)})),
    "class-stands-in": facts(cluster(class_rules={HOT: "ssd"}, third={"device_class": "hdd"})),
    "node-ignores-classes": facts(cluster(class_rules={HOT: "ssd"}, third={"features": ""})),
    "packs-lost": facts(says={"packing": {"lost_packs": 1}}),
    "packs-unreadable": facts(says={"packing": {"waiting_packs": [(129, 0, 1)]}}),
    "pack-removal-waits": facts(
        ONE_DOWN, all_say={"packing": {"removal_waits": [REMOVAL_AWAITS.format(3)]}}
    ),
    "shards-missing": facts(says={"packing": {"gaps": [(129, 0, 5)]}}),
    "shards-damaged": facts(says={"packing": {"unrepaired_shards": 1}}),
    "shards-uncounted": facts(says={"packing": {"uncounted_groups": 1}}),
    "stripes-unreadable": facts(cold(1, 2, 3, down=[2, 3])),
    "stripes-degraded": facts(cold(1, 2, 3, down=[3])),
    "cold-pool-too-small": facts(cold(1, 2, 3, None)),
    "cold-pool-unknown": facts(says={"stray_pools": [130]}),
    "cold-policy-unusable": facts(cold=ColdSettings({}, [PolicyUse("vm.raw", 3, 130)])),
    "cold-default-missing": facts(cold=ColdSettings(default_pool=130)),
    "clock-skew": facts(all_say={"clock_offset_s": 0}, says={"clock_offset_s": 99}),
    "own-clock-skew": facts(all_say={"clock_offset_s": 99}),
    "certificate-expires": facts(says={"certificates": {"node host1": NOW}}),
    "authority-expires": facts(says={"authority_until": NOW}),
    "authority-rotating": facts(says={"rotation": "trust"}),
    "export-stale": facts(says=ExportsRecord(1).status(NOW)),
    "schedule-over-quota": facts(schedules_over_quota={"hourly": "team/vm1.raw"}),
    "folder-over-quota": facts(exceeded_quotas=[Quota("team", 2, 1, 2, 1)]),
    "cluster-key-unsaved": facts(encryption=replace(ENCRYPTING, saved_key="old")),
    "drive-key-unsealed": facts(encryption=ENCRYPTING, places={3: on_drive("ab" * 16)}),
    "restore-needs-earlier-key": facts(
        encryption=EncryptionRecord(key="new", drive_copies={"3": "old"})
    ),
    "drive-stays-locked": facts(
        encryption=replace(ENCRYPTING, locked={"ab" * 16: "its key file is empty"}),
        places={3: on_drive("ab" * 16)},
    ),
    "drive-plain": facts(encryption=ENCRYPTING, places={3: on_drive("none")}),
    "drive-encryption-unknown": facts(encryption=ENCRYPTING, places={3: on_drive("")}),
    "backups-unknown": backups(error="a bad record"),
    "guest-frozen": backups(left_frozen={"id": FrozenRecord("host1", "gone", "db")}),
    "no-scheduler": backups(has_service=False),
    "backup-failed": backups(failures=[("vm1.raw", LastBackup("nas", 1, error="no room"))]),
    "backup-overdue": backups(ages=[Age("vm1.raw", 1, "nas", "often", 0, 0)]),
    "backup-dropped": backups(ages=[Age("vm1.raw", 1, "nas", "often", 0, 0, is_dropped=True)]),
    "backup-damaged": after_run(damage="1 point is damaged"),
    "schedule-clock": after_run(clock="the target's clock is behind"),
    "schedule-failed": after_run(errors={"vm1.raw": "no room"}),
    "schedule-overdue": after_run(slot=NOW - 86400),
    "vm-too-many-disks": after_run(too_large="db"),
    "vm-not-covered": after_run(
        replace(OFTEN, backup="nas"), gaps={"db": "vdb is outside the cluster"}, gap_count=1
    ),
    "host-vms-unknown": after_run(
        replace(OFTEN, backup="nas"), silent_hosts={"host2": "host2 is off"}, silent_count=1
    ),
    "vm-state-unsaved": after_run(warnings={".vms/100.raw": "no answer"}),
    "snapshot-inconsistent": after_run(warnings={"vm1.raw": "no agent"}),
    "standby-behind": after_run(replace(OFTEN, standby="nas", max_lag_s=60), as_of=NOW - 99),
    "export-failed": facts(export_failures={"host2": "no room"}),
}


def alert_about(health):
    ledger = Debouncer(0).step(Ledger(), of_health(health), 0, NOW)
    return compose("test", ledger.pending("mail")).body if ledger.open else ""


@pytest.mark.parametrize("code", CODES)
def test_a_code_reaches_the_status_an_alert_a_metric_and_the_manual(code, capsys):
    health = judge(CASES[code])
    found = next(each for each in health.findings if each.code == code)
    assert found.remedy
    print_health(health, WIDTH)
    first, *lines = capsys.readouterr().out.splitlines()
    assert max(map(len, lines)) <= WIDTH
    told = "see the first line" if found.text in first else found.text
    assert f"{told} [{found.name}]\n" in re.sub(r"\n +", " ", "\n".join(lines))
    assert any(found.text in line for line in (*health.reasons, *health.advice))
    series = [dict(labels) for _, labels in parse("".join(health_metrics(health))) if labels]
    assert (code, found.subject) in {(each["code"], each["subject"]) for each in series}
    assert ROWS[code] == found.severity
    if found.severity == ADVICE:  # It opens no alert, but comes along with one.
        assert not alert_about(replace(health, findings=(found,)))
        health = judge(replace(CASES[code], export_failures={"host1": "no room"}))
    assert f"{found.text} [{found.name}]" in alert_about(health)
    assert found.follows or found.severity == ADVICE or found.remedy in alert_about(health)


def test_a_warning_leaves_the_verdict_and_can_be_muted():
    for code in (*BACKUP_CODES, "folder-over-quota"):
        health = judge(CASES[code])
        assert (health.verdict, health.reasons) == ("ok", ())
        (found,) = health.findings
        muted = apply_mutes([found], [Mute(code, found.subject, NOW + 60)])
        assert not alert_about(replace(health, findings=muted))


def test_a_bad_schedule_hides_no_dead_node():
    state = after_run(ScheduleRecord("*"), ended=NOW).backups
    codes = {each.code for each in judge(facts(ONE_DOWN, backups=state)).findings}
    assert codes >= {"node-down", "backups-unknown"}


def test_a_run_that_is_dated_in_the_future_is_reported():
    (found,) = judge(after_run(slot=NOW + 86400, ended=NOW + 86400)).findings
    assert found.name == "schedule-clock often"


def test_there_are_no_other_codes():
    assert not judge(facts()).findings
    assert CASES.keys() == ROWS.keys() == CODES.keys()
    daemon = "".join(path.read_text() for path in (REPOSITORY / "storaged").rglob("*.py"))
    assert set(re.findall(r'Trouble\(\s*"(.+?)"', daemon)) == {*FROM_DAEMONS, "groups-peering"}


@pytest.mark.parametrize("case", [*map(reported, sorted(STALLS)), CASES["mount-vanished"]])
def test_the_verdict_is_down_while_anything_is_stalled(case):
    health = judge(case)
    assert health.stalled
    assert health.verdict == "down"


def test_the_status_begins_with_the_cause_and_counts_what_is_too_many(capsys):
    stalls = [stalled_disk(f"vm{n}.raw: it waits") for n in range(50)]
    print_health(judge(facts(cluster(down=[2, 3], sync=(1,)), all_say={"troubles": stalls})))
    first, *lines = capsys.readouterr().out.strip().splitlines()
    assert first == "health: down (node 2 at 10.0.0.2:7000 is down; and 52 more)"
    labels = ["degraded"] * 2 + ["to do"] * 2 + ["down"] * 11 + ["to do", "follows"]
    assert [line.split("  ")[0] for line in lines] == labels
    assert "and 40 more" in lines[-3]


def test_an_outage_is_not_blamed_on_a_mere_warning(capsys):
    health = judge(facts(says={"peering": 1, "authority_until": NOW}))
    print_health(health)
    printed = capsys.readouterr().out
    assert printed.startswith("health: down (1 groups serve nothing")
    assert "follows" not in printed
    assert exit_code(health) == 1


@pytest.mark.parametrize("code", ["disk-stalled", "flushes-fail", "reads-wait", "mount-vanished"])
def test_trouble_of_single_disks_keeps_the_released_exit_code(code):
    assert exit_code(judge(CASES[code])) == 0


def test_many_stalled_disks_push_nothing_out_of_an_alert():
    stalls = [stalled_disk(f"vm{n}.raw: it waits") for n in range(99)]
    health = judge(facts(cluster(down=[2, 3], sync=(1,)), all_say={"troubles": stalls}))
    assert "[groups-stopped]" in alert_about(health)


def test_a_host_that_is_alive_is_never_to_be_removed():
    def remedy(**more):
        return judge(facts(ONE_DOWN, **more)).findings[0].remedy

    assert "sheepctl host remove host3" in remedy()
    assert "host remove" not in remedy(own_host="host3")
    assert "host remove" not in remedy(members=members())
    assert "host remove" not in remedy(all_say={"host": "host3"})


def test_troubles_pass_to_and_from_a_release_without_codes():
    troubles = (
        stalled_disk("vm 1.raw: group 3: it waits"),
        Trouble("reads-wait", "", "node 1 cannot read cold data: it waits for shards of node 2"),
        failing_disk("the flushes of vm.raw fail: writes were lost"),
        Trouble("node-unreachable", "3", "node 2 cannot reach node 3"),
    )
    assert [each.subject for each in troubles] == ["vm 1.raw", "", "vm.raw", "3"]
    sent = json.loads(json.dumps(NodeReport(troubles=troubles).encode()))
    assert NodeReport.decode(sent | {"of a later release": 1}).troubles == troubles
    del sent["troubles"]
    assert NodeReport.decode(sent).troubles == troubles
    paused = {1: NodeReport.decode({"stalled": ["3 stripes wait: recovery is paused"]})}
    assert judge(replace(facts(), reports=facts().reports | paused)).verdict == "degraded"
