"""Clusters on one machine: their processes, directories and policy files."""
