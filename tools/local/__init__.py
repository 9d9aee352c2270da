"""A cluster on this machine, for `tools/quickstart` and the benchmarks."""
