"""Columnar processing: record batches, windowed aggregates, and Arrow-based encodings."""
