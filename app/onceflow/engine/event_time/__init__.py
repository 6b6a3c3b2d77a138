"""Tracks a worker's watermarks, and closes windows and fires timers as they advance."""
