"""Models of store layouts and their workloads: see docs/internals/layouts.md."""
