"""Quorum calculations for both Raft and Paxos. They keep no state and do no I/O."""
