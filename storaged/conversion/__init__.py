"""Conversion of a data directory from a file for each object to the segment store."""
