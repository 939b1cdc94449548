"""The request and response types that concern tool calls: `permits`, `verdicts`, `reviews` and `grants`."""
