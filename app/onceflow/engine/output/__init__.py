"""Sends records, inside the open transaction or with a later one."""
