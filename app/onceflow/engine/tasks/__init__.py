"""The lifecycle of a worker's tasks: opening, restoring and closing their state stores."""
