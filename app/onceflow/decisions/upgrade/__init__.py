"""Decides which version is active in a blue/green upgrade, and how the other gets its state."""
