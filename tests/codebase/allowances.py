"""The exceptions to the rules, each with its reason. A rule without an entry has no exception.

Most tests also fail for an entry that is no longer needed, so that the lists stay current.
"""

from __future__ import annotations

TOP_LEVEL = {
    "pyproject.toml",
    "app",
    "consensus",
    "tests",
    "docker",
    "examples",
    "Makefile",
    "README.md",
    "LICENSE",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "mkdocs.yml",
    "requirements.lock",
}
"""The only names at the root of the repository, apart from dotfiles."""

BANNED_CALLS: dict[str, str] = {
    "onceflow.engine.execution.async_io_results: pickle.loads": "it reads what the same process has written",
    "onceflow.engine.topology.agent_inspection: eval": "state import needs the key function that an agent's own source passes to group_by()",
    "onceflow.serialization.topics.record_shapes: exec": "it generates codecs from class declarations, as dataclasses does",
}
"""Calls that are banned elsewhere, as ``module: call``."""

MANY_PARAMETERS = {"simulate": "it is public, and has one for each option of its command"}
"""Functions that may exceed the limit on parameters."""

LATE_LINKS = {
    "FailedCallbackTracker.try_wait": "The pauser of callbacks is built after the punctuator.",
    "RecordDeliveryGate.hooks": "readers call the intake and the failure handler, which need the gate",
    "RecordIntake.calls": "calls report to the failure handler, which needs the intake's merges",
    "KafkaClients.recover_offsets": "the offset backup reads Kafka with the clients",
    "KafkaClients.choose_witness": "the choice needs the group membership, which needs the clients",
    "OffsetBackup.build_checkpoint_records": "the changelog guard reads the backup that it adds to",
    "OffsetBackup.build_key_records": "the switch of idempotency keys reads the backup that it adds to",
    "OffsetBackup.check_topic_id": "the topic watcher, which knows the id, reads the backup",
    "SortKeyWriter.get_watermark_ms": "watermarks need the dataflow graph, which needs the sender",
    "GroupMembership.explain_assignment": "the guard of partition counts leaves the group",
    "GroupMembership.hooks": "Faust creates its consumer after the transport, which has the engine",
    "PlacementRules.rule_out_growth": "the guard of partition counts needs the stores' intake",
    "UpgradeState.on_adopted": "components follow the role only once the worker has read it",
    "WorkerContext.declaration_checks": "each declaration of the application may add a check",
}
"""The fields of components that get a function or a component after their constructor."""

DRIVER_REPLACEMENTS = {
    "WorkerContext.mode": "it has every difference in behaviour, with its reason",
    "WorkerContext.settings": "the mode replaces some of them",
    "WorkerContext.exit_with_error": "a fatal error must fail the test, and not end its process",
    "KafkaClients.factories": "the clients use the log in memory",
    "RecordIntake.poll": "so does the consumer, which has no thread",
}
"""The fields of components that `TopologyDriver` replaces before the start."""
