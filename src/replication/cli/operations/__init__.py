"""The commands for operators: `admin`, `join`, `node` and the remaining services."""
