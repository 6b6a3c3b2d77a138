"""Finds out whether an application is stopped, and keeps it stopped while a command runs."""
