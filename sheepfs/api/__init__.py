"""Each operation on disks, snapshots, images, nodes and health, once. Nothing here prints."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.api.access_keys": "sheepfs.api.ebs.access_keys",
        "sheepfs.api.alerts.checks": "sheepfs.api.services.alert_checks",
        "sheepfs.api.alerts.service": "sheepfs.api.services.alerter",
        "sheepfs.api.changed_blocks": "sheepfs.api.ebs.changed_blocks",
        "sheepfs.api.client_tokens": "sheepfs.api.ebs.client_tokens",
        "sheepfs.api.ebs_records": "sheepfs.api.ebs.records",
        "sheepfs.api.ebs_settings": "sheepfs.api.ebs.settings",
        "sheepfs.api.feedback": "sheepfs.feedback",
        "sheepfs.api.guest_agent": "sheepfs.api.hypervisor.guest_agent",
        "sheepfs.api.instances": "sheepfs.api.ebs.instances",
        "sheepfs.api.pending_snapshots": "sheepfs.api.ebs.pending_snapshots",
        "sheepfs.api.provisioning": "sheepfs.api.ebs.provisioning",
        "sheepfs.api.regions": "sheepfs.api.ebs.regions",
        "sheepfs.api.schedules.guests": "sheepfs.api.hypervisor.guests",
        "sheepfs.api.schedules.service": "sheepfs.api.services.scheduler",
        "sheepfs.api.snapshot_cache": "sheepfs.api.ebs.snapshot_cache",
        "sheepfs.api.snapshot_pull": "sheepfs.api.ebs.snapshot_pull",
        "sheepfs.api.snapshot_upload": "sheepfs.api.ebs.snapshot_upload",
        "sheepfs.api.units": "sheepfs.units",
        "sheepfs.api.vdi_status": "sheepfs.api.ebs.vdi_status",
    }
)
