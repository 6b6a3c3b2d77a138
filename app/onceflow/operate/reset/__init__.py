"""``onceflow reset`` and ``state set``: change the offsets and state of a stopped application."""
