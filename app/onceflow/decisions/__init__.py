"""The decision logic for tasks, commits, windows and joins. This package does no I/O."""
