"""Serialization of record keys, record values and table entries."""
