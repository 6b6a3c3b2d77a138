"""The commit protocol and the takeover of partitions, as pure state machines."""
