"""Values for ``ignore_diagnostics`` in tests that are about something other than table keys."""

CHOSEN_PARTITIONS = ("table_key_split", "global_table_conflict")
"""Makes every table ``per_partition``, because the test chooses the partition of each record."""
