"""The Multi-Paxos engine: Sequence Paxos with ballot leader election.

It has the same interface as the Raft engine; ``onceflow_consensus.replica`` picks one of them
per group.
"""
