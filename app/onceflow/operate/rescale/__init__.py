"""``onceflow rescale``: adds partitions to a stopped application and redistributes its state."""
