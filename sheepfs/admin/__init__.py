"""All that is asked of a cluster, by subject. Each operation exists once, and none prints.

A folder imports only those below it in this order: services, platforms, health, backup, transfer,
repair, disks, cold, nodes, hypervisor, base. What changes one host belongs in `sheephost`.
"""
