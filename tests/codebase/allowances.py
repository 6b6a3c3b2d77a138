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

LOOP_ROOTS: dict[str, str] = {
    "onceflow.engine.adapter.agent:Agent._execute_actor": "an agent raised; on_error decides",
    "onceflow.engine.adapter.agent:Agent._report": "the user's callback raised; the worker ends",
    "onceflow.engine.event_time.callbacks:Callbacks._run": "a callback raised; it is named",
    "onceflow.engine.event_time.callbacks:_resumed": "the callback gets what it waited for raised",
    "onceflow.engine.joins.foreign_key_join:ForeignKey._stored_question": "by= raised; likewise",
    "onceflow.engine.commit.epoch_driver:EpochDriver._run": "a bug here ends the worker",
    "onceflow.engine.adapter.stream:Stream._records": "a codec raised; the record is to blame",
    "onceflow.engine.adapter.stream:Stream.processed": "a processor raised; likewise",
    "onceflow.engine.adapter.stream:Stream._passive_drainer": "what it forwards fails; likewise",
    "onceflow.engine.adapter.repartition:Regrouping.take": "likewise, when it is met once more",
    "onceflow.operate.records.line_encoder:LineWriter._by_schema": "a schema refuses; the line is named",
    "onceflow.engine.adapter.worker:find_app": "the application's module raised; it is named",
    "onceflow.engine.adapter.take:Taker._event": "a user's codec raised; the record is to blame",
    "onceflow.engine.adapter.topic:Topic.send": "a user's codec raised; it is named and raised",
    "onceflow.engine.adapter.topic:Topic._encoded": "likewise, of one record of a batch",
    "onceflow.engine.execution.engine_loop:_start": "a call's error goes to the calling thread",
    "onceflow.engine.execution.sensor_errors:SensorGuard.call": "a sensor raised; it is logged",
    "onceflow.engine.intake.async_io:AgentCalls._call": "a called function raised; on_error decides",
    "onceflow.engine.execution.savepoint_scope:with_savepoints": "an actor gets what it waited for raised",
    "onceflow.engine.intake.async_io:AgentCalls._results": "a codec raised; the agent meets it too",
    "onceflow.engine.execution.async_io_results:_copied": "a class refuses to be copied; it is called again",
    "onceflow.engine.execution.timestamp_extraction:TopicTime._one_by_one": "its record is to blame",
    "onceflow.engine.execution.timestamp_extraction:TopicTime._times": "likewise, when it is found",
    "onceflow.engine.execution.timestamp_extraction:TopicTime._time": "time= raised; it is named and raised",
    "onceflow.safe_text:text_of": "an error's own methods raised; its class is named",
    "onceflow.safe_text:message_of": "likewise",
    "onceflow.kafka.hanging_transactions:Repair.run": "aiokafka or a token source raised; it is reported",
    "onceflow.kafka.poll_thread:PollThread._main": "the root of the poll thread; it must not end unseen",
    "onceflow.kafka.threads:CallThread._main": "a call's error goes to who waits for it",
    "onceflow.kafka.oauth_tokens:TokenCache._refresh": "a token source's error is logged and retried",
    "onceflow.kafka.threads:deliver": "what the event loop was told raised; the worker ends",
    "onceflow.schemas.schema_cache:Schemas.learn": "a foreign schema; its records are to blame",
    "onceflow.simulation.runner:_handle_requests": "a run raised; the parent process reports it",
    "onceflow.simulation.scheduler:Scheduler._call": "a timer raised; Scheduler.run raises it",
    "onceflow.simulation.scheduler:Thread._main": "the root of a simulated thread",
    "onceflow.simulation.threads:_run": "a call's error goes to its future",
    "onceflow.sinks.files.sink:_Opened._run": "the root of the thread that rolls; prepare raises it",
    "onceflow_consensus.server.core:MemberCore.guard": "the root of a member's loop; it stops it",
}
"""Functions that may catch everything, because nobody above them would see the error."""

BORDERS = {"state": "rocksdict raises bare Exception, which is translated and raised again"}
"""Packages that may have a catch-all handler if its last statement raises."""

MODE_FLAGS: dict[str, str] = {
    "onceflow.columns.aggregate:WindowCache.remember.whole": "a fact about the rows given",
    "onceflow.decisions.commit.marker:commit_attempts.moved": "a fact about the epoch",
    "onceflow.decisions.commit.marker:commit_attempts.noted": "a fact about the epoch",
    "onceflow.state.set_rows:_prefix_of.windowed": "a fact about the table's keys",
    "onceflow.state.set_rows:fold_operations.windowed": "a fact about the table's keys",
    "onceflow.state.set_rows:split_row.windowed": "a fact about the table's keys",
}
"""Keyword-only booleans, as ``module:function.parameter``, that do not select a mode."""

BANNED_CALLS: dict[str, str] = {
    "onceflow.engine.execution.async_io_results: pickle.loads": "it reads what the same process has written",
}
"""Calls that are banned elsewhere, as ``module: call``."""

CHANGED_SURFACE: dict[str, str] = {
    "onceflow.App.agent(call_bound_s=60)": "the default is now None, which means 60",
    "variable ONCEFLOW_SESSION_TIMEOUT_MS": "the setting is there; only the demo names it no more",
}
"""Entries of a ``surface*.json`` that the current version has removed or changed."""

REWRITTEN_DEFINITIONS: dict[str, str] = {
    "onceflow.engine.app:App": "it has grown to many times its size",
    "onceflow.engine.router:Router": "likewise",
    "onceflow.engine.configured:S": "a type variable, which looks like all others",
    "onceflow.observe.member_catalogue:MEMBER_INFO": "metrics are declared in a shorter form",
    "onceflow.observe.member_catalogue:MEMBER_NUMBERS": "likewise",
    "onceflow.operate.dead_letters:HEADERS": "the header names are written differently",
}
"""Released names whose targets were reviewed, because the source alone does not identify them."""
