"""Values for ``ignore_diagnostics`` in tests that are about another subject."""

CHOSEN_PARTITIONS = ("table_key_split", "global_table_conflict")
"""Makes every table ``per_partition``, because the test chooses the partition of each record."""

CHANGED_STATE = ("state_abandoned", "state_reinterpreted", "unsafe_deployment")
"""Lets changed code start on the state of earlier code, to test what then happens to that state."""
