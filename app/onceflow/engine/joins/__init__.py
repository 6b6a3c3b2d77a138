"""Joins at run time: buffers records and table entries, and matches them with the other side."""
