"""Moving a disk's data in and out: images, backup streams, and copies of files.

Backups to a directory or S3 are in `sheepfs.admin.backup`.
"""
