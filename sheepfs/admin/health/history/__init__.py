"""Load and latency over time: the rates of `sheepctl top`, the charts, and why a disk was slow."""
