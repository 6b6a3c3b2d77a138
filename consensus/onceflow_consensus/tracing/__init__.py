"""State traces: a replica's events as JSON lines that an external checker can replay.

Names and fields follow etcd-raft's state trace (its ``state_trace.go``). Each line has one
``event`` with ``name``, ``nid`` (the replica), ``state`` (term, vote, commit index), ``role``,
``log`` (the last index), ``conf`` (voters, and outgoing voters while joint), ``msg`` and ``prop``.

Lines with the tag ``trace`` are emitted at the same points as in etcd-raft, so that its TLA+ trace
specification can read them. Lines with the tag ``trace-more`` have the same form and cover the
remaining events: a follower's ``Commit``, ``BecomePreCandidate``, and messages that etcd-raft does
not trace, named after their kinds. Replica ids are strings, as in etcd-raft.

Extra fields support a checker that models whole logs: ``logTerm`` (the last entry's term),
``learners``, ``learnersNext`` and ``autoLeave``; in ``msg``, ``entryTerms``, ``context``, and a
snapshot's ``snapshotTerm`` and ``snapshotMembers``. In ``InitState``, ``prop.terms`` lists where
each term begins in the log, starting with the position before the first entry. ``ts`` comes from
the caller's clock.

A message is traced when the engine posts it, before it is sent, so after a crash it may never be
received. A rejected message is traced only if it has already changed the term.

Multi-Paxos lines have the tag ``trace-paxos`` and the same form: ``role`` is the phase, ``term``
and ``vote`` are the promised ballot, and the transitions are ``AcceptorPromise``, ``TakeBallot``,
``OpenBallot`` and ``GiveUp``.

A traced replica (``raft``, ``paxos``, created by ``factory``) is a subclass that overrides the few
state methods through which all changes pass, so tracing costs nothing when it is off.
"""
