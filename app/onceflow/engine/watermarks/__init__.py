"""Tracks the watermarks of a worker's partitions, tasks and tables."""
