"""Each operation on disks, snapshots, images, nodes and health, once. Nothing here prints."""
