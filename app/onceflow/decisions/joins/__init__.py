"""The matching rules of stream-stream and table-table joins."""
