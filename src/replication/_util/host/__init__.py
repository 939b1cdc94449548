"""Features of the operating system."""
