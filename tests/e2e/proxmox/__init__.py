"""The storage plugin of Proxmox VE."""
