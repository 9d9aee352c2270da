"""Each operation on disks, snapshots, images, nodes and health, once. Nothing here prints."""

from sheepfs.aliases import redirect

redirect(
    {
        "sheepfs.api.guest_agent": "sheepfs.api.hypervisor.guest_agent",
        "sheepfs.api.schedules.guests": "sheepfs.api.hypervisor.guests",
    }
)
