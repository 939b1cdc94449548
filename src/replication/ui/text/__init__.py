"""Human-readable text shared by the CLI, the console, reports, notifications and the MCP server.

* `describe`: the headline of a proposal, and the settings that a governance change modifies.
* `status`: the progress of a vote and the execution status of an approved proposal.
* `holds`: holds and releases.
* `entries`: parsing and summarizing audit entries.
"""
