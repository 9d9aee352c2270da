"""All that changes this host: its drives, units, certificates and member of etcd.

A folder imports only those below it in this order: procedures, restore, drives, system, devices,
plan, machine. Nothing here parses a command line, asks or prints; sheepctl does that.
"""
