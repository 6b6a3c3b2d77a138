"""Tracks watermarks in a running worker, and closes windows and fires timers by them."""
