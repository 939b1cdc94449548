"""A node's Prometheus metrics and health endpoints."""
