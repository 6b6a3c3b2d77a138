"""``onceflow replay`` and ``audit``: run an application on its state history."""
