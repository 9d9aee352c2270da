"""Talking to storage daemons: transports, connections, routing and fencing."""
