"""Runs several worker processes under one command.

``restart_policy`` decides, without I/O, what happens when a worker exits. ``worker_supervisor``
starts the workers and carries out those decisions. ``parent_watchdog`` stops workers whose
supervisor has died. ``worker_process`` is the entry point of one worker.
``embedded_coordinator`` runs a single-node coordinator next to the workers, and
``shared_coordinator`` decides which process of a data directory does so. This package must never
import ``onceflow.cli``.
"""
