"""What the voters sign and decide."""
