"""Runs agents on records, and pauses them between two records for a commit."""
