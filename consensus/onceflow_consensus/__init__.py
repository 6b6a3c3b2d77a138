"""Replicated state machines for onceflow: Raft and Multi-Paxos behind one interface."""

from onceflow_consensus import legacy_imports

legacy_imports.install(__name__)
