"""The two services: one runs the backup schedules, the other sends the alerts."""
