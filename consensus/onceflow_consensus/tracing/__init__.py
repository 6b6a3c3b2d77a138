"""State traces: a replica's events as JSON lines that an external checker can replay.

Names and fields follow etcd-raft's ``state_trace.go``. Each line has a tag, a timestamp ``ts`` from
the caller's clock, and an ``event`` with these fields:

- ``name``: the type of event.
- ``nid``: the replica's id. Ids are strings, as in etcd-raft.
- ``state``: the term, the vote and the commit index.
- ``role`` and ``log``: the replica's role and its last log index.
- ``conf``: the voters, and the old voters during a membership change.
- ``msg`` and ``prop``: the event's message and further details.

Extra fields let a checker reconstruct whole logs. The event has ``logTerm`` (the last entry's
term), ``learners``, ``learnersNext`` and ``autoLeave``. ``msg`` has ``entryTerms`` and ``context``,
and for a snapshot also ``snapshotTerm`` and ``snapshotMembers``. In ``InitState``, ``prop.terms``
lists where each term begins in the log, starting with the position before the first entry.

There are three tags:

- ``trace``: the events that etcd-raft also traces. Its TLA+ trace specification can read these
  lines.
- ``trace-more``: the other Raft events. These are a follower's ``Commit``, ``BecomePreCandidate``,
  and further messages, which are named after their kinds.
- ``trace-paxos``: all Paxos events. ``role`` is the phase, and ``term`` and ``vote`` are the
  promised ballot. The transitions are ``Promise``, ``TakeBallot``, ``OpenBallot`` and ``GiveUp``.

A message is traced when the engine queues it, so after a crash it may never be received. A rejected
message is traced only if it has already changed the term.

Tracing costs nothing when it is off, because traced replicas are subclasses.
``traced_replica_factory`` creates them.
"""
