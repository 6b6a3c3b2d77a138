"""The state that expires in event time: windows, sessions, timers and entries with a TTL."""
