"""The request and response types that concern tool calls: `permits`, `verdicts`, `reviews` and `grants`.

`searches` defines what the words in such a request find.
"""
