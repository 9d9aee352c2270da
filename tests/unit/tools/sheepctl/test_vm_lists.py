"""What `sheepctl vm list` shows of gaps, exclusions and VMs that have one name."""

from argparse import Namespace

from sheepctl.commands import vm
from sheepfs.admin.backup.vms.saved import SavedVm, VmBackup


def saved_vm(uuid, **omissions):
    omissions = {"uncovered": (), **omissions}
    backup = VmBackup(f"id-{uuid}", "db", uuid, "a", 1e9, "t", {"db.raw": "p"}, 1, "s", **omissions)
    return SavedVm("db", uuid, "a", (backup,), "")


def test_tables_mark_gaps_and_tell_namesakes_apart(capsys):
    arguments = Namespace(json=False, names=False, target="nas")
    vms = [saved_vm("u1", uncovered=("vdb is local",)), saved_vm("u2", excluded=("vdc: swap",))]
    vm._print_vms(arguments, [vm._summary(each, "nas") for each in vms], "")
    listed = capsys.readouterr().out
    vm._print_backups(arguments, vms)
    backups = capsys.readouterr().out
    for text, label in (listed, "db ({})"), (backups, "id-{}"):
        table, uncovered, excluded = text.split("\n\n")
        *_, first, second = table.splitlines()
        assert (first.split()[1], "with gaps" in first) == ("u1", True)
        assert (second.split()[1], "with gaps" in second) == ("u2", False)
        assert uncovered == f"Not covered:\n  {label.format('u1')}: vdb is local"
        assert excluded == f"Excluded on purpose:\n  {label.format('u2')}: vdc: swap\n"
