"""The two daemons: one runs the schedules, the other sends the alerts."""
