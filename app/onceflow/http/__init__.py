"""The HTTP server of a process: status page, metrics, health checks and interactive queries."""
