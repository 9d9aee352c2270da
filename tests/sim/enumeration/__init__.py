"""Damage on one node, combined with outages and operators: docs/internals/damage-enumeration.md."""
