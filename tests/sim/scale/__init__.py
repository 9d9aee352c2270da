"""The control plane of a large cluster, metered: what `tools/bench scale` runs."""
