"""This host's copies of the metadata, and repairing or restoring etcd from them."""
