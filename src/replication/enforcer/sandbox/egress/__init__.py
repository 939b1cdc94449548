"""The egress proxy."""
