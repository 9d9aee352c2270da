"""Preparing a drive for a node, converting it to an encrypted one, and sealing its key."""
