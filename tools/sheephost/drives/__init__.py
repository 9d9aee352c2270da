"""This host's drives: finding their nodes, preparing and encrypting them, and sealing keys."""
