"""The origin check."""
