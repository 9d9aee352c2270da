"""What the programs need from a process and its host, without knowing a cluster.

Here are tasks and their scheduling, buffers, the journal and the write cache, the host's settings,
progress, and sizes and dates as people type them.
"""
