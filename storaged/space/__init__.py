"""Freeing space: objects that no map names, and groups that have moved away."""
