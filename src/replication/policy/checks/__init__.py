"""The built-in checks of a tool call. Each returns findings, and none can allow a call."""
