"""The self-contained HTML report that `acp audit report` writes.

* `summary`: computes the history of proposals, voters and coordinators from audit entries.
* `page`: renders that history with `templates/report.html`.

A report loads no external resources and runs no scripts. The CLI fetches and verifies the input, and each report states
the source of its data.
"""
