"""A seeded walk through what administrators do to VMs, judged by libvirt and QEMU alone.

Nothing here imports the code that finds, backs up or restores VMs, because a test that shares the
product's idea of a VM also shares its mistakes.
"""
