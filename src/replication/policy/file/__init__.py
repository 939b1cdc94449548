"""The policy file: its format, its loading and its evaluation."""
