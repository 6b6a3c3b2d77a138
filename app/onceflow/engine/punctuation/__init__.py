"""Closes windows and fires timers in event-time order, between records and at a commit."""
