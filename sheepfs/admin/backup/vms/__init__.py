"""Whole VMs: listing them, restoring them from a target, and defining them on a host."""
