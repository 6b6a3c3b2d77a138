"""The rules for processing records in event-time order: what is merged, sorted and released."""
