"""Freeing space: objects that no map names, groups that have moved away, trash and quarantine."""
