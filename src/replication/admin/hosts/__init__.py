"""The upkeep of one host: backups, health checks and systemd services."""
