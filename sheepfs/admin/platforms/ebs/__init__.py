"""What only the EBS service needs: its records, idempotent creation, and snapshots by block."""
