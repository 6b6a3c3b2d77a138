"""Sends the application's output records, in the current or a later transaction."""
