"""A node's membership: its identity, its sign of life, and the map and settings it follows."""
