"""Summarizes audit entries that a test already has."""

from replication.history.collector import CollectedEntries
from replication.history.summary import build_report_data


def summary_of(entries, genesis, evidence=None):
    collected = CollectedEntries(len(entries))
    collected.add(entries, evidence or {})
    return build_report_data(collected, genesis)
