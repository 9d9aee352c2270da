"""A workload that ages a cluster, and its oracles; the simulation and tools/torture run it."""
