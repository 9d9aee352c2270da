"""Tests of sheepfs.api."""
