"""The checks of `acp doctor`."""
