"""Talking to etcd: its client, transactions on records, and the locks of disks.

Most records, and their keys, are defined in `sheepfs.core`.
"""

from sheepfs.aliases import redirect

_PROCEDURE = "sheepfs.recovery.procedure"

redirect(
    {
        "sheepfs.metadata.restore_hold": "sheepfs.recovery.hold",
        "sheepfs.metadata.transfer:Acceptance,accept,propose_acceptance": _PROCEDURE,
        "sheepfs.metadata.transfer:ImportResult,import_metadata": _PROCEDURE,
        "sheepfs.metadata.transfer:MAX_BATCH,MAX_BATCH_BYTES": _PROCEDURE,
    }
)
