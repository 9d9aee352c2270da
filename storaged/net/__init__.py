"""The daemon's port: accepting clients, decoding their requests, and queuing these by disk."""
