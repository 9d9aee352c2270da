"""The API of Amazon EBS on a sheepfs cluster: the program `sheepfs-ebs`."""

from sheepfs.aliases import redirect

redirect(
    {
        "ebs.ids": "sheepfs.core.ebs_ids",
    }
)
