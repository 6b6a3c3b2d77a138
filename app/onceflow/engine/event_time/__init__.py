"""Event time at run time: task watermarks, and the windows and timers that they trigger."""
