"""The collection of transcripts, which the integrations and the sidecar share.

Two rules apply throughout. Only text that the user or the operator wrote becomes a `user` or `system` entry, and all
other text is a `result`. Content that the model saw and that cannot be supplied becomes a `gap`.
"""
