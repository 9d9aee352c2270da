"""The order of sheepctl's help: the sections and examples of each group of commands.

Completion, the man page and the manual's reference follow it too. A command is named by its words
after `sheepctl`, so the top level is the group "".

Always holds: each command is in one section, or in `DUPLICATES`. A test checks that.
"""

from __future__ import annotations

from collections.abc import Mapping
from textwrap import dedent

USUAL = "usual commands"
RARE = "rarely needed"
FOR_SERVICES = "run by services"
ALL = "commands"


class Outline:
    """The help of one group.

    Args:
        examples: a line for each, of at most 77 columns.
        sections: heading -> the names of its commands. The usual ones come first.
    """

    def __init__(self, examples: str, sections: Mapping[str, str]) -> None:
        self.examples = dedent(examples).strip()
        self.sections = {heading: names.split() for heading, names in sections.items()}


DUPLICATES = {
    "status": "cluster status",
    "snapshot create": "vdi snapshot",
    "snapshot rollback": "vdi rollback",
    "host add-disk": "drive add",
}
"""A command that works but is not advertised -> the one that is advertised for the same job."""

OUTLINES = {
    "": Outline(
        """
        sheepctl cluster status               is all well?
        sheepctl cluster history --disk vm1   when was vm1 slow, and why?
        sheepctl vdi create vm1 20G           create a disk
        sheepctl vdi resize vm1 40G           resize it
        sheepctl vdi snapshot vm1@daily       take a snapshot of it
        sheepctl vdi rollback vm1@daily       roll it back to that snapshot
        sheepctl backup run offsite --all     back up all disks to the target offsite
        sheepctl vm restore offsite db        restore a VM from there
        sheepctl cluster token                add a host: prints what to run on it
        sheepctl drive replace 4 /dev/sdd     replace a drive
        sheepctl host restart                 finish the upgrade of this host
        sheepctl host maintenance host2       prepare to reboot or switch off a host
        """,
        {
            "daily use": "vdi snapshot trash cluster top events alert settings",
            "hardware": "host drive node join leave scrub",
            "backups": "backup schedule vm",
            "space": "quota cold",
            "disasters and diagnosis": "metadata rescue inspect object report",
            "services and setup": "console ebs identity quickstart units completion man",
        },
    ),
    "vdi": Outline(
        """
        sheepctl vdi create vm1 20G               the mount shows it as vm1.raw
        sheepctl vdi snapshot vm1@daily
        sheepctl vdi clone vm1@daily vm2
        sheepctl vdi import debian-12.qcow2 vm3
        sheepctl vdi delete vm2                   into the trash, for an hour
        """,
        {
            USUAL: "list info create resize snapshot rollback clone rename delete import export",
            "speed and placement": "limit copies class default-class cold flatten cancel-move",
            RARE: "unlock check set get diff backup restore",
        },
    ),
    "snapshot": Outline(
        """
        sheepctl vdi snapshot vm1@daily       take a snapshot
        sheepctl vdi rollback vm1@daily       roll the disk back to it
        sheepctl snapshot list vm1
        sheepctl snapshot delete vm1@daily
        """,
        {USUAL: "list info tree delete", RARE: "rename protect unprotect"},
    ),
    "trash": Outline(
        """
        sheepctl trash list
        sheepctl trash restore vm1    undo `sheepctl vdi delete vm1`
        """,
        {ALL: "list restore purge"},
    ),
    "cluster": Outline(
        """
        sheepctl cluster status               is all well?
        sheepctl cluster history --disk vm1   when was vm1 slow, and why?
        sheepctl cluster recovery --watch     wait until lost copies are rebuilt
        sheepctl cluster token                add a host: prints what to run on it
        """,
        {
            USUAL: "status history recovery token",
            "setup": "init key security copies hot-class",
            RARE: "groups upgrade",
            "after damage or a disaster": "damage check recover restore",
        },
    ),
    "alert": Outline(
        """
        sheepctl alert add 'mailtos://USER:PASSWORD@example.com?to=ops@example.com'
        sheepctl alert add https://example.com/hook --name pager
        sheepctl alert test
        sheepctl alert mute drive-failed 3 --for 2d
        """,
        {USUAL: "list add test mute unmute remove", FOR_SERVICES: "serve"},
    ),
    "host": Outline(
        """
        sheepctl host list
        sheepctl host maintenance host2 --wait && ssh host2 reboot
        sheepctl host restart     finish the upgrade of this host
        sheepctl cluster token    add a host: prints what to run on it
        sheepctl leave            take this host out of the cluster while it works
        """,
        {
            USUAL: "list maintenance ok-to-stop restart check-settings",
            RARE: "remove reset dismiss",
            FOR_SERVICES: "await-locks linger upkeep",
        },
    ),
    "drive": Outline(
        """
        sheepctl drive list
        sheepctl drive add /dev/sdc
        sheepctl drive replace 4 /dev/sdd    4 is the old drive's number in the list
        """,
        {
            USUAL: "list add replace remove encrypt",
            RARE: "open",
        },
    ),
    "node": Outline(
        """
        sheepctl node list
        sheepctl node info 4
        sheepctl drive remove 4    empty node 4, remove it, and unmount its drive
        """,
        {
            USUAL: "list info ok-to-stop",
            "placement of data": "drain weight rack class",
            RARE: "remove flapping quarantine",
        },
    ),
    "scrub": Outline(
        """
        sheepctl scrub status
        sheepctl scrub start --deep
        sheepctl scrub set --rate 50M
        """,
        {ALL: "status start pause resume set"},
    ),
    "backup": Outline(
        """
        sheepctl backup target add nas /mnt/nas/backups --key-file nas.key
        sheepctl schedule add nightly '*' --at 02:00 --keep-daily 7 --backup nas
        sheepctl backup run nas --all                     back up all disks now
        sheepctl backup restore nas vm1 --name vm1-old    restore a disk
        sheepctl vm restore nas db                        restore a whole VM
        """,
        {USUAL: "target run list restore mount", "upkeep of a target": "verify prune forget"},
    ),
    "backup target": Outline(
        """
        sheepctl backup target add nas /mnt/nas/backups --key-file nas.key
        sheepctl backup target list
        """,
        {ALL: "list add remove"},
    ),
    "schedule": Outline(
        """
        sheepctl schedule add often vm1 vm2 --every 15m --keep-last 8
        sheepctl backup target add offsite s3://bucket/site1 --key-file offsite.key
        sheepctl schedule add nightly '*' --at 02:00 --keep-daily 7 --backup offsite
        sheepctl schedule list
        """,
        {
            USUAL: "list add run pause resume remove",
            RARE: "release promote",
            FOR_SERVICES: "serve",
        },
    ),
    "vm": Outline(
        """
        sheepctl vm list offsite          which VMs does the target offsite have?
        sheepctl vm restore offsite db    restore the VM db from there
        sheepctl vm define db             then register it on this host
        """,
        {ALL: "list restore define"},
    ),
    "quota": Outline(
        """
        sheepctl quota set team --size 2T
        sheepctl quota list
        """,
        {ALL: "list set remove"},
    ),
    "cold": Outline(
        """
        sheepctl cold create archive
        sheepctl vdi cold vm1 archive --after 7d    pack what is unchanged for a week
        sheepctl cold list
        """,
        {USUAL: "list create default", RARE: "pause resume delete"},
    ),
    "metadata": Outline(
        """
        sheepctl metadata status    after trouble with etcd, start here
        sheepctl metadata backup    save the metadata now; hosts do that each hour
        """,
        {
            USUAL: "status backup export",
            "repairs of etcd": "compact rejoin recover",
            "after a loss of etcd's data": "fetch import accept resume adopt release",
            FOR_SERVICES: "follow",
        },
    ),
    "object": Outline("sheepctl object locate vm1 1.5G", {ALL: "locate"}),
    "console": Outline("sheepctl console user create alice", {ALL: "user"}),
    "console user": Outline(
        """
        sheepctl console user create alice
        sheepctl console user create wall --read-only
        """,
        {ALL: "list create delete"},
    ),
    "ebs": Outline(
        """
        sheepctl ebs key create ci
        sheepctl ebs region list
        """,
        {ALL: "key region"},
    ),
    "ebs key": Outline(
        """
        sheepctl ebs key create ci
        sheepctl ebs key list
        """,
        {ALL: "list create delete"},
    ),
    "ebs region": Outline(
        """
        sheepctl ebs region add office https://10.1.0.1:8773 --key AKIA… < secret
        sheepctl ebs region list
        """,
        {ALL: "list add remove"},
    ),
    "identity": Outline(
        """
        sheepctl identity list
        sheepctl identity issue monitor prometheus    a certificate that only reads
        sheepctl identity revoke host4
        """,
        {
            USUAL: "list show issue revoke renew",
            "the certificate authority": "rotate save authority adopt",
        },
    ),
}
