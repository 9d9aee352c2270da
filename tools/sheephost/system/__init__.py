"""The host's services: units, fstab, its certificate, its member of etcd, and restarts."""
