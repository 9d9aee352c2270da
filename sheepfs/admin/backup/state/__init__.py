"""What etcd says of schedules and backups. It lies below the health checks, which judge it."""
