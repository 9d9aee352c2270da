"""Backups. From the top: whole VMs, schedules, targets, and the state that etcd has of them."""
