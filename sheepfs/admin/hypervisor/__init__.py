"""Talking to the virtual machines of this host: libvirt, QEMU monitors and guest agents."""
