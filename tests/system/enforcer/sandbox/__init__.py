"""A package, so that the shared lab ends after the last of these tests."""
