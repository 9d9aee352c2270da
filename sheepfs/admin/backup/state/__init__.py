"""What etcd says of schedules and backups: their records, when a run is due, and what is wrong."""
