"""Blue/green upgrades: which version is active, and how the other gets its state."""
