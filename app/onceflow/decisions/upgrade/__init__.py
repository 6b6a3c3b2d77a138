"""Decides which version is active in a blue/green upgrade, and how the standby gets its state."""
