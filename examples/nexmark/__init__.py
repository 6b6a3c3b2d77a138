"""Queries of the Nexmark benchmark over the bids of an auction site, a program for each."""
