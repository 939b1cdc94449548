"""The quotas for permit requests, and the keeping, counting and recording of verdicts."""
