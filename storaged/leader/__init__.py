"""The leader: decides which nodes are up, and makes the next cluster map."""
