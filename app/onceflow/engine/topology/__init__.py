"""The dataflow graph of an application, inferred from the code of its agents."""
