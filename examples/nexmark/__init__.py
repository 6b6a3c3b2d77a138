"""The queries of the Nexmark benchmark, which models an auction site. Each query is a module."""
