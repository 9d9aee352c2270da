"""Analysis of a cluster's state: no module here reads a command line or prints."""
