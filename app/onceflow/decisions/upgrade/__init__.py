"""Blue/green upgrades: the roles of two versions, and the standby's sources of state."""
