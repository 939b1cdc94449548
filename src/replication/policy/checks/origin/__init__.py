"""The origin check, which asks whether each control argument of a call has a trusted origin.

* `check`: the check itself. Start reading there.
* `conversation`, `conversation_cache`: the trusted and untrusted texts of a transcript.
* `documents`, `declarations`: the parsers of tool results and of tool declarations.
* `values`, `spellings`, `links`: the comparison of a value with trusted text, and the recognition of addresses.
* `passages`, `causes`: the quotes that show an approver where a value came from.
"""
