"""Metadata in etcd: records, VDI locks, and the store itself."""
