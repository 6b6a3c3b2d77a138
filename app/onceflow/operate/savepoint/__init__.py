"""``onceflow savepoint``: copies a consistent cut of the state to files, and writes it back."""
