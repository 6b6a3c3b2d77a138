"""Answers interactive queries and lookups from committed state."""
