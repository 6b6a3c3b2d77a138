"""Compares new code with the running version, and plans its deployment."""
