"""A node's membership: its signs of life, and the cluster map that it follows."""
