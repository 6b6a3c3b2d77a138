"""The pages on JSON output and the HTTP API name exactly the fields that the code writes.

Fields are read from the types of documents, or from the dict displays of the functions that build
them. Names are compared section by section, without regard to their nesting.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import pkgutil
import re
import textwrap
import typing
from enum import Enum, IntEnum

import pytest
from typer.main import get_command

from codebase.sources import ROOT, expect_none, production
from codebase.surface import commands
from onceflow import cli
from onceflow.http import query_api
from onceflow.http.access_control import QUERY_PATH

JSON_OUTPUT, HTTP_API = "json-output.md", "http-api.md"

SOURCES = {
    JSON_OUTPUT: {
        "`lag`": ["operate.lag:LagReport"],
        "`check`": ["operate.check.rules:CheckReport"],
        "`config`": ["settings:Explained"],
        "`topology`": [
            "engine.runtime.topology_description:Topology",
            "operate.topology_export:KafkaResources",
        ],
        "`topic read`": [
            "operate.records.json_records:build_record_document",
            "operate.records.json_records:encode_bytes_for_json",
        ],
        "`state get`, `state scan`": [
            "cli.record_formatting:build_state_document",
            "operate.state.changelog_entries:StateRow",
        ],
        "`state import`": [
            "cli.state_import:_build_document",
            "operate.state_import.table_import:TableImport._stage_file",
        ],
        "`state repair`": [
            "cli.state_commands:repair",
            "operate.repair.planning:PartitionRepair.describe",
        ],
        "`state set`, `state delete`": [
            "cli.state_commands:_set_or_delete_table_entry",
            "operate.state_edit:plan_state_edit",
        ],
        "`try`": [
            "operate.records.in_memory_app_runner:DecodedOutputRecord",
            "cli.local_run_printer:LocalRunPrinter.print_tables",
            "engine.tables.row_decoders:WindowBounds",
        ],
        "`simulate`": ["operate.simulation.report:SimulationReport"],
        "`replay`": [
            "operate.replay.runner:ReplayedInputRecord",
            "operate.replay.state_comparison:ChangedEntry",
            "operate.replay.saved_results:ReplayResultDifference",
        ],
        "`audit`": ["operate.replay.audit:AuditResult"],
        "Dead-letter record": [
            "cli.dead_letter_formatting:summarize_dead_letter",
            "operate.dlq.dead_letters:FailedRecordOrigin",
            "operate.dlq.dead_letters:RedriveReceipt",
        ],
        "`dlq list`": ["cli.dlq:list_records"],
        "`dlq show`": [
            "cli.dead_letter_formatting:describe_dead_letter",
            "operate.schema_decoding:decode_key_and_value",
        ],
        "`dlq replay`": [
            "cli.redrive_formatting:build_redrive_document",
            "operate.dlq.late_records:LateDeadLetterSummary",
            "operate.dlq.redrive:RedriveStatus",
        ],
        "`dlq discard`": ["cli.dlq:discard"],
        "`savepoint restore`": ["cli.savepoint_restore:_build_document"],
        "`reset`": ["cli.reset:build_reset_document", "operate.reset.planning:DuplicatedOutputs"],
        "`outbox status`": ["cli.outbox:status"],
        "`rescale`": [
            "cli.rescale:build_rescale_document",
            "operate.rescale.unread_records:TopicBacklog",
        ],
        "`upgrade status`": [
            "cli.upgrade:build_upgrade_status_document",
            "cli.upgrade:describe_table_status",
            "cli.upgrade:describe_unshared_topics",
            "decisions.upgrade.table_manifest:TableTreatment",
        ],
        "`upgrade cutover`, `upgrade rollback`": ["cli.upgrade:build_cutover_document"],
        "`upgrade finish`": [
            "cli.upgrade_finish:finish",
            "cli.upgrade_finish:_build_finish_document",
            "operate.upgrade.finish:VersionRemovalPlan",
        ],
        "`txn list`": ["cli.sink_transaction_actions:fetch_transaction_list"],
        "Transaction": [
            "cli.sink_transaction_actions:summarize_transaction",
            "coordinator.messages:HeuristicOutcomeEntry",
            "coordinator.messages:TxnState",
            "coordinator.messages:TxnCategory",
            "coordinator.messages:TxnDecision",
        ],
        "`txn show`": [
            "cli.sink_transaction_actions:fetch_transaction_details",
            "cli.sink_transaction_actions:describe_transaction",
        ],
        "`txn resolve`": ["cli.sink_transaction_actions:ManualTxnResolution.run"],
        "Evidence": [
            "cli.sink_transaction_actions:describe_evidence",
            "operate.resolve_transaction:TxnOutcomeVerdict",
        ],
        "`txn end-forgotten`": ["cli.sink_transaction_commands:end_forgotten"],
        "`meta transfer`": ["cli.coordinator_commands:transfer"],
        "`meta backup`": ["cli.coordinator_backup:back_up_coordinator_state"],
        "`meta kv get`": ["cli.coordinator_kv:get"],
        "`meta kv scan`": ["cli.coordinator_kv:scan"],
        "`meta kv put`, `meta kv cas`, `meta kv delete`": ["cli.coordinator_kv:_submit_write"],
        "`kafka start`, `kafka status`": ["localkafka.cluster:ClusterStatus"],
        "`kafka stop`": ["cli.local_kafka:stop"],
    },
    HTTP_API: {
        "Health checks": [
            "observe.health:WorkerHealth.check_liveness",
            "observe.health:WorkerHealth._build_readiness_verdict",
            "observe.health:WorkerHealth._describe_heartbeats",
            "observe.health:_build_health_reason_entry",
            "observe.health:_describe_task_health",
            "observe.health:HealthReason",
            "observe.health:WorkerState",
            "observe.health:TaskState",
        ],
        "Query responses": [
            "engine.queries.query_service:build_response",
            "engine.queries.query_service:build_value_response",
            "engine.queries.query_service:_format_row",
            "engine.queries.query_service:QueryService._query_page",
            "engine.queries.query_service:QueryService.build_freshness_info",
            "engine.tables.row_decoders:WindowBounds",
            "http.server:_build_query_response",
        ],
        "Worker status": ["observe.status_page_data:WorkerStatusDocument"],
        "Coordinator health checks": [
            "observe.coordinator_monitoring:NodeMonitor._build_health_verdict",
            "observe.coordinator_monitoring:NodeHealthReason",
        ],
        "Coordinator status": ["observe.coordinator_monitoring:NodeStatusDocument"],
    },
}
"""By page and heading: the types and functions that define a document, as ``module:name``."""


class Found(typing.NamedTuple):
    fields: set[str]
    values: set[str]
    """The members of enums, as JSON has them."""


def collect(source: object, found: Found) -> None:
    """Add what a type, including the types of its fields, or a function puts into a document."""
    source = getattr(source, "__value__", source)
    for argument in typing.get_args(source):
        collect(argument, found)
    source = typing.get_origin(source) or source
    if inspect.isfunction(source):
        found.fields.update(keys_in(source))
    elif isinstance(source, type) and issubclass(source, Enum):
        is_numbered = issubclass(source, IntEnum)
        found.values.update(each.name.lower() if is_numbered else each.value for each in source)
    elif dataclasses.is_dataclass(source) or {"_fields", "__struct_fields__"} & {*dir(source)}:
        for name, kind in typing.get_type_hints(source).items():
            found.fields.add(name)
            collect(kind, found)


def keys_in(function: typing.Any) -> set[str]:
    """The constant keys that a function writes into dicts."""
    # A command that is decorated with `with_dataclass_options` is in the closure of its wrapper.
    function = inspect.getclosurevars(function).nonlocals.get("function", function)
    keys: list[ast.expr | None] = []
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))):
        if isinstance(node, ast.Dict):
            keys += node.keys
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            keys.append(node.slice)
    return {key.value for key in keys if isinstance(key, ast.Constant)}


def sections(page: str) -> dict[str, str]:
    text = (ROOT / "app" / "docs" / "reference" / page).read_text("utf-8")
    parts = re.split(r"^#+ (.*)\n", text, flags=re.MULTILINE)[1:]
    return dict(zip(parts[::2], parts[1::2], strict=True))


def words_in_code(text: str) -> set[str]:
    spans = re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.DOTALL))
    return set(re.findall(r"[\w-]+", " ".join(spans)))


def first_column(text: str, head: str) -> str:
    """The first cells of the tables whose first column has this head."""
    tables = re.findall(rf"^\| {head} \|.*\n\| ---.*\n((?:\|.*\n)+)", text, re.MULTILINE)
    return " ".join(row.split("|")[1] for table in tables for row in table.splitlines())


def differences(text: str, sources: list[object]) -> set[str]:
    found = Found(set(), set())
    for source in sources:
        collect(source, found)
    missing = (found.fields | found.values) - words_in_code(text)
    stale = words_in_code(first_column(text, "Field")) - found.fields
    return {f"missing: {name}" for name in missing} | {f"stale: {name}" for name in stale}


@pytest.mark.parametrize(
    ("page", "heading"), [(page, heading) for page in SOURCES for heading in SOURCES[page]]
)
def test_a_section_names_the_fields_of_its_document(page, heading):
    sources = [pkgutil.resolve_name(f"onceflow.{name}") for name in SOURCES[page][heading]]
    expect_none(differences(sections(page)[heading], sources))


def test_the_status_of_a_coordinator_node_is_described():
    """One function builds the documents of two commands."""
    kind = pkgutil.resolve_name("onceflow_consensus.server.administration:AdminRequestHandler")
    text = "".join(sections(JSON_OUTPUT)[f"`meta {name}`"] for name in ("status", "members"))
    expect_none(
        differences(
            text, [kind.build_status, kind._describe_addresses, kind._describe_replication_progress]
        )
    )


def test_missing_and_stale_fields_are_recognised():
    def document():
        return {"kept": 1, "list": [{"added": 2}]}

    text = "| Field | Meaning |\n| --- | --- |\n| `kept`, `list[].removed` | Any. |\n"
    assert differences(text, [document]) == {"missing: added", "stale: removed"}


def test_every_command_with_json_output_has_a_section():
    with_json = {
        name.removeprefix("onceflow ")
        for name, command in commands("onceflow", get_command(cli.app))
        if any("--output" in each.opts for each in command.params)
    }
    assert set(re.findall(r"`([^`]+)`", " ".join(sections(JSON_OUTPUT)))) == with_json


def test_every_path_is_described():
    server = next(each.text for each in production() if each.name == "onceflow.http.server")
    routes = re.findall(r'\.add_get\((QUERY_PATH \+ )?"([^"]*)"', server)
    paths = {(QUERY_PATH if rows else "") + re.sub(r":.*}", "}", path) for rows, path in routes}
    listed = first_column(sections(HTTP_API)["Endpoints"], "Path")
    assert set(re.findall(r"`([^`]+)`", listed)) == paths


def test_every_query_parameter_is_described():
    listed = words_in_code(first_column(sections(HTTP_API)["Query parameters"], "Parameter"))
    assert listed == query_api._PARAMS - {"owner", "encoded", "equal_to"}


def test_every_status_of_a_failed_query_is_described():
    raised = {code for m in production() for code in re.findall(r"Unanswered\(\s*(\d+)", m.text)}
    assert raised
    expect_none(raised - set(first_column(sections(HTTP_API)["Status codes"], "Status").split()))
