"""Pure logic that all programs share: no sockets, files, clocks or randomness.

Here are etcd's records and keys, the wire format, the cluster map, placement, and the errors.
"""
