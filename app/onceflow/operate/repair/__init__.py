"""``onceflow state repair``, and the check of other commands for lost changelog records."""
