"""Resyncing the groups that this node joins, and resuming groups after a total outage."""
