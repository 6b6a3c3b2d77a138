"""What all components of a worker share: `WorkerContext`, the run mode and the registry."""
