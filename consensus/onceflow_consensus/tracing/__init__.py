"""State traces: a replica's events as JSON lines that an external checker can replay.

Names and fields follow etcd-raft's ``state_trace.go``. Each line has a tag, a timestamp
``ts`` from the caller's clock, and an ``event`` with these fields:

- ``name``: the type of event.
- ``nid``: the replica's id. Ids are strings, as in etcd-raft.
- ``state``: the term, the vote and the commit index.
- ``role`` and ``log``: the replica's role and its last log index.
- ``conf``: the voters, and the old voters during a membership change.
- ``msg`` and ``prop``: the event's message and further details.

This package adds the following fields, so that a checker can reconstruct whole logs:

- In every event: ``logTerm`` (the term of the last log entry), ``learners``,
  ``learnersNext`` and ``autoLeave``.
- In ``msg``: ``entryTerms`` and ``context``. A snapshot message also has ``snapshotTerm``
  and ``snapshotMembers``.
- In the ``InitState`` event: ``prop.terms``, which lists where each term begins in the
  log. The list starts at the position before the first entry.

The tag of a line has one of three values:

- ``trace``: the events that etcd-raft also traces. The TLA+ trace specification of
  etcd-raft can read these lines.
- ``trace-more``: the other Raft events, such as ``BecomePreCandidate`` or ``Commit`` on a
  follower. An event for any further kind of message is named after that kind.
- ``trace-paxos``: all Paxos events. ``role`` is the phase, and ``term`` and ``vote`` are
  the promised ballot. The transitions are ``Promise``, ``TakeBallot``, ``OpenBallot`` and
  ``GiveUp``.

An outgoing message is traced when the engine queues it. If the replica then crashes, the
message may never be sent. An incoming message that the engine rejects is traced only if
it changed the term before the rejection.

The tracing code is in subclasses of the replica classes, so a replica without tracing
pays nothing for it. ``traced_replica_factory`` creates traced replicas.
"""
