"""Scheduled snapshots and backups, and the standby cluster that applies them."""
