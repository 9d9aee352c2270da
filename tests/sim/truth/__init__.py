"""Compares the product's health with what the simulation knows (I20)."""
