"""The dataflow graph of an application, from its declarations and its observed behaviour."""
