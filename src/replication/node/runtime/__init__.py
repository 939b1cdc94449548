"""The running node: the loop that drives the core, its peers, and its callers with their quotas."""
