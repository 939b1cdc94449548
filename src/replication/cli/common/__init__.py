"""What all commands share: the command table, options, output and views."""
