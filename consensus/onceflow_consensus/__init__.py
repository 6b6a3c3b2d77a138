"""Replicated state machines for onceflow: Raft and Multi-Paxos behind one interface."""
