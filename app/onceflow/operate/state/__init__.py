"""Reads the committed state of tables, from workers or from changelogs."""
