"""``onceflow state import``: fills a table from a Parquet, CSV or JSON Lines file."""
