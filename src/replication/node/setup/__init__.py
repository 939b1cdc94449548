"""A node's configuration, directory, keys and active policy."""
