"""Tools for testing the engines: test case runners, checkers, a simulator and in-memory fakes."""
