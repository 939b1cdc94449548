"""What a node loads at its start and on a reload: its directory, config.toml, keys, TLS files and policy."""
