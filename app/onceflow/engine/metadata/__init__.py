"""The typed store of the records in an application's offset backup topic. It does no I/O."""
