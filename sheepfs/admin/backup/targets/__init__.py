"""Backups in a directory or S3: sending, restoring, retention, pruning, verifying and mounting.

docs/internals/backup-targets.md has the format.
"""
