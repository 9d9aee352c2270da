"""The checks of a cluster's health. Each takes `Facts`, and yields a `Finding` for what is wrong.

docs/internals/contributing.md says how to add one.
"""
