"""What a daemon observes and reports: its drive's health, its peers, metrics and history."""
