"""Restores event-time order: merges inputs, sorts partitions, and makes lookups wait for tables."""
