"""What a voter keeps about the calls that it has judged. This data is the voter's own, and is not replicated.

* `verdict_keeper`: maintains the verdict log, and serves the RPCs that read it.
* `verdict_log`, `verdict_index`, `verdict_search`: the log's SQLite database, its index and its queries.
* `seen_agents`: the table of the agents that have made calls.
* `limit_values`: the table of the names behind the totals of limits.
* `verdict_counts`: the counts for the metrics.
* `recorder`: saves calls with their transcripts for `acp eval`.
"""
