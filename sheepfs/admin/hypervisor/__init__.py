"""Talking to the virtual machines of this host: libvirt, Proxmox VE, QEMU and guest agents."""
