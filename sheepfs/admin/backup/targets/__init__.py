"""Backups to a directory or S3. docs/internals/backup-targets.md has the format."""
