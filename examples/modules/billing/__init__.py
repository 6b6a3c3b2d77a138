"""An application of several modules, which bills usage by the hour."""
