"""Alerts by mail and webhook."""
