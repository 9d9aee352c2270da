"""What all programs use to log, to serve metrics over HTTP, and to record the history.

The metrics themselves are in `sheepfs.cluster` (a mount's) and `storaged.monitoring` (a node's).
"""
