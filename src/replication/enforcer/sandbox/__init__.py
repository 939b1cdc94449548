"""What `acp run` puts around a program: a sandbox, an egress proxy, and a supervisor that enforces holds."""
