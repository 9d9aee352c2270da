"""The program `sheepctl`."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepctl.analysis.cluster_check": "sheepfs.api.analysis.cluster_check",
        "sheepctl.analysis.curve_view": "sheepfs.api.analysis.history",
        "sheepctl.analysis.export_age": "sheepctl.offline.export_age",
        "sheepctl.analysis.health": "sheepfs.api.analysis.health",
        "sheepctl.analysis.hosts": "sheepfs.api.analysis.hosts",
        "sheepctl.analysis.leaving": "sheepfs.api.analysis.decommission",
        "sheepctl.analysis.loss_assessment": "sheepfs.api.analysis.loss_assessment",
        "sheepctl.analysis.node_groups": "sheepfs.api.analysis.node_groups",
        "sheepctl.analysis.object_users": "sheepfs.api.analysis.object_users",
        "sheepctl.analysis.quarantined_copies": "sheepfs.api.analysis.quarantine",
        "sheepctl.analysis.recovery_view": "sheepfs.api.analysis.recovery",
        "sheepctl.analysis.replica_check": "sheepfs.api.analysis.replica_check",
        "sheepctl.analysis.shortages": "sheepfs.api.analysis.shortages",
        "sheepctl.analysis.traffic_rates": "sheepfs.api.analysis.traffic_rates",
        "sheepctl.analysis.tree": "sheepfs.api.analysis.ancestry",
        "sheepctl.analysis.zones": "sheepfs.api.analysis.zones",
        "sheepctl.cluster_session": "sheepfs.api.session",
        "sheepctl.commandline.vdi:FORCE": "sheepctl.commandline.vdi_transfer:FORCE",
        "sheepctl.commandline.vdi:FORMAT": "sheepctl.commandline.vdi_transfer:FORMAT",
        "sheepctl.commandline.vdi:NEW_FILE": "sheepctl.commandline.vdi_transfer:NEW_FILE",
        "sheepctl.disks": "sheepfs.api.disks",
        "sheepctl.guest_agent": "sheepfs.api.guest_agent",
        "sheepctl.transfer.access": "sheepfs.api.transfer.access",
        "sheepctl.transfer.backup": "sheepfs.api.transfer.backup",
        "sheepctl.transfer.backup_stream": "sheepfs.api.transfer.backup_stream",
        "sheepctl.transfer.file_copy": "sheepfs.api.transfer.file_copy",
        "sheepctl.transfer.foreign_files": "sheepfs.api.transfer.foreign_files",
        "sheepctl.transfer.images": "sheepfs.api.transfer.images",
        "sheepctl.transfer.rescue_image": "sheepctl.offline.rescue_image",
        "sheepctl.typed_names": "sheepfs.api.names",
        "sheepctl.units": "sheepfs.api.units",
        "sheepctl.output:moment": "sheepfs.api.text:moment",
        "sheepctl.output:time_of_day": "sheepfs.api.text:time_of_day",
        "sheepctl.progress_bar:steps": "sheepfs.api.feedback:steps",
    }
)
