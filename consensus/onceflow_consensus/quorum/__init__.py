"""Quorum calculations that both engines share, without state or I/O."""
