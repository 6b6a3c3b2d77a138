"""The file sink, which writes JSON Lines or Parquet exactly once."""
