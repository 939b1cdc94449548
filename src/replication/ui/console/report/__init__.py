"""The static report, which the console's Audit page exports and `acp audit report --html` writes.

* `sources`: reads the input from a running cluster, or from an export that it verifies.
* `summary`: computes the history of proposals, voters and coordinators from audit entries.
* `page`: renders that history with the console's style sheets and macros.

A report is one HTML file that loads no external resources and runs no scripts. It states the source of its data.
"""
