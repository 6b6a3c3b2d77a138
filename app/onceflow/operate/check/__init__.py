"""``onceflow check``: verifies that the workers of an application can start."""
