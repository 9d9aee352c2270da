"""Resyncing the groups that this node joins, throttled in favour of clients."""
