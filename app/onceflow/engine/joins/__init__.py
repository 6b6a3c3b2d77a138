"""The runtime parts of joins: stream-stream join buffers and table-table joins."""
