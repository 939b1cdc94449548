"""Self-contained HTML reports on a record.

* `entries`: audit entries as typed values, and in a few words.
* `story`: folds entries into the history of proposals, voters, coordinators and voters. Pure.
* `page`: renders that history.
* `html`: escaping and building blocks, shared with the console. Reports load nothing and run no scripts.

`cli.report` fetches and verifies the input; each report states where its facts come from.
"""
