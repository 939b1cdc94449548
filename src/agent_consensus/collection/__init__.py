"""The collection of transcripts, which the integrations and the sidecar share.

To recognize a prompt injection, voters need the conversation that led to a tool call, and must know who wrote each part
of it. This package converts the messages of model providers and frameworks into the entries of such a transcript.

Two rules apply throughout. Only text that the user or the operator wrote becomes a `user` or `system` entry, and all
other text is a `result`. Content that the model saw and that cannot be supplied becomes a `gap`.

* `providers`, `content`: convert a provider's messages, and the content blocks inside them.
* `builder`: caches those conversions while a conversation grows.
* `history`: remembers the messages that a framework has since trimmed or summarized.
"""
