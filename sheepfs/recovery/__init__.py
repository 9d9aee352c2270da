"""Recovery from a loss of metadata. storaged/recovery is about the replicas of data instead.

Source: docs/internals/timelines.md.
"""
