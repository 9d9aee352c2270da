"""`sheepfs-csi`: sheepfs as a storage driver of Kubernetes. docs/kubernetes.md explains it."""
