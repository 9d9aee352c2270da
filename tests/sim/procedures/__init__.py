"""Hosts on which sheepctl's procedures run, fail and resume: see docs/internals/simulation.md."""
