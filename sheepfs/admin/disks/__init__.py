"""Operations on disks, snapshots and the trash, with their limits, attributes and quotas."""
