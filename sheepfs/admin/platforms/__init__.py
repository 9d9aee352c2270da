"""The records and operations that only one front end needs: EBS, Kubernetes, or the console."""
