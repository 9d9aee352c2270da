"""Talking to storage daemons: connections, TLS, routing, fencing, and probing for sick nodes."""
