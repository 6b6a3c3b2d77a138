"""Event time: watermarks, windows, timers and the order in which they fire."""
