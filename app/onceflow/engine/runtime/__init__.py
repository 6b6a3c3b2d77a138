"""Creates, starts and stops a worker's components, and collects the data of the status page."""
