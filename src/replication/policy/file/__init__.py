"""The policy file: its format, its loading and its evaluation.

* `format`, `tests`: the keys of the file.
* `document`, `loading`: read the files, and select the file for an agent.
* `policy`: runs the rules and checks on a call, and collects their findings in a `report.Report`.
* `tool_rules`, `proposal_rules`, `limits`: compile and evaluate the file's CEL expressions.
* `validation`: finds the errors in files without running them.
"""
