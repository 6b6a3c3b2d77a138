"""Every error with exit code 4 that recommends a command has a test that follows the advice.

Messages are assembled from parts, so the source does not show every exit code. Each string that
recommends a command therefore counts, unless it goes straight into another error or the log, or is
listed here. To cover a new one, add a scenario to ``tests/simulation/advice``, and give a phrase of
the string to ``@follows``. The scenario fails unless it provokes an error with that phrase.
"""

from __future__ import annotations

import ast
import functools
import re

from codebase.sources import ROOT, dotted, expect_none, parse, production
from onceflow.cli import COMMANDS
from simulation.advice.run import SCENARIOS

ON_REAL_BROKERS = {
    "All its rows fit": (
        "test_sink_iceberg_worker.py",
        "test_skipping_a_message_discards_valid_rows_only_on_request",
    ),
    "If it stays open, it is a hanging transaction": (
        "test_hanging_transactions.py",
        "test_a_reset_succeeds_after_the_advised_repair_of_a_hanging_transaction",
    ),
    "transactions of two-phase-commit sinks are in doubt": (
        "test_reset_cli.py",
        "test_a_prepared_branch_of_a_sink_is_in_doubt",
    ),
}
"""Advice that the simulation cannot follow, with its test in ``tests/integration``."""

WITHOUT_EXIT_CODE_4 = (
    "cli",
    "coordinator.connection_options",
    "coordinator.transaction_log_client.build_in_doubt_row",
    "decisions.deployment.plan",
    "demo",
    "engine.adapter.consumer",
    "engine.adapter.worker",
    "engine.clients.topic_creation.format_alter_command",
    "engine.clients.topic_creation.format_create_command",
    "engine.commit.capacity_advice",
    "engine.commit.edge_guard._report_late_edge",
    "engine.execution.external_call_guard",
    "engine.runtime.program_checks",
    "engine.runtime.status_collector",
    "engine.runtime.stop_at_end_of_input",
    "engine.stores.partition_check._reject",
    "engine.upgrade.key_switch",
    "engine.upgrade.table_rebuild_checks",
    "http",
    "kafka.broker_features",
    "kafka.errors",
    "kafka.replication",
    "observe",
    "operate.check",
    "operate.dlq.replay_harms",
    "operate.faust_changelog_repair._find_stranded_records",
    "operate.records",
    "operate.rescale.next_steps",
    "operate.reset.planning._check_start_offsets",
    "operate.savepoint.storage",
    "operate.simulation",
    "operate.state.scratch_store",
    "operate.state_import.csv_rows",
    "operate.state_import.dialects",
    "operate.state_import.directory_parts",
    "operate.state_import.entries",
    "operate.state_import.file_rows",
    "operate.state_import.placement",
    "operate.state_import.scalar_parsing",
    "operate.state_import.staging",
    "operate.state_import.table_import._build_entry",
    "operate.state_import.typed_values",
    "operate.topology_export",
    "operate.upgrade.cutover._build_timeout_error",
    "operate.upgrade.cutover.describe_already_active",
    "operate.upgrade.finish._explain_nothing_to_remove",
    "operate.upgrade.status.describe_window_overlap",
    "operate.upgrade.version_state_reader.check_can_take_over",
    "state.data_files.describe_access_remedy",
    "supervisor",
)
"""The packages, modules and functions whose advice is part of other output."""

_ADVICE = re.compile(
    rf"onceflow ({'|'.join(COMMANDS.keys() - {'docs'})})\b|kafka-[a-z-]+\.sh|[ (']--[a-z]{{2}}"
    r"|[Rr]un (the|this|that) command|[Rr]un it again|[Rr]eset the (application|new)"
)
_OTHER_OUTPUT = re.compile(
    r"(Config|Topology|Onceflow)Error|Unreachable|OutcomeUnknown|LogReadStalled"
    r"|RowsRefused|TaskCorrupted|log\.\w+"
)


def find_advice(node, site, *, is_raised=False):
    """Yield the site and text of each advice, and whether it goes straight into such an error."""
    match node:
        case ast.Expr(ast.Constant()):
            return
        case ast.Call(function) if _OTHER_OUTPUT.fullmatch(dotted(function)):
            return
        case ast.Call(ast.Name("DataAtRisk" | "OffsetOutOfRange" | "Fenced")):
            is_raised = True
        case ast.JoinedStr() | ast.Constant(str()):
            parts = getattr(node, "values", [node])
            text = "".join(each.value if isinstance(each, ast.Constant) else "{}" for each in parts)
            if _ADVICE.search(text):
                yield site, text, is_raised
            return
        case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
            site += f"{name}."
    for child in ast.iter_child_nodes(node):
        yield from find_advice(child, site, is_raised=is_raised)


@functools.cache
def _list_advice():
    modules = [each for each in production() if each.name.startswith("onceflow.")]
    return [found for m in modules for found in find_advice(m.tree, f"{m.name.partition('.')[2]}.")]


def test_every_advice_with_exit_code_4_is_followed_by_a_test():
    phrases = {*ON_REAL_BROKERS, *(each for _, phrases in SCENARIOS.values() for each in phrases)}
    expect_none(
        f"{site} {text}"
        for site, text, is_raised in _list_advice()
        if is_raised or not site.startswith(WITHOUT_EXIT_CODE_4)
        if not any(each in text for each in phrases)
    )


def test_the_tables_have_no_stale_entries():
    sites, texts, _ = zip(*_list_advice(), strict=True)
    expect_none(e for e in WITHOUT_EXIT_CODE_4 if not any(site.startswith(e) for site in sites))
    for phrase, (file, test) in ON_REAL_BROKERS.items():
        assert any(phrase in each for each in texts)
        assert f"def {test}(" in (ROOT / "tests/integration" / file).read_text()


def test_advice_is_found_in_errors_and_in_their_parts():
    source = """
def check(name):
    "A docstring about 'onceflow reset'."
    yield f"{name} is busy: pass --force"
    raise ConfigError("Run 'onceflow reset'.")
    raise DataAtRisk("See 'onceflow docs backfills'.")
    raise DataAtRisk("Run 'onceflow " "lag'.")
"""
    assert [*find_advice(parse(source).tree, "")] == [
        ("check.", "{} is busy: pass --force", False),
        ("check.", "Run 'onceflow lag'.", True),
    ]
