"""`sheepfs-csi`: sheepfs as a storage driver of Kubernetes (docs/guide/kubernetes.md)."""
