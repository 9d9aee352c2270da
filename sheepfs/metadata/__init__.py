"""Metadata in etcd: records, VDI locks, and the store itself."""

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
