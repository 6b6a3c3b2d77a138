"""Untrusted text is displayed but never interpreted by a log, terminal, table or status page."""

from __future__ import annotations

import io
import json
import logging
import re
from contextlib import redirect_stdout, suppress
from html import escape

import orjson
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from harness.monitoring.page_documents import troubled_worker
from harness.sampling import examples
from onceflow.cli.console_output import print_json
from onceflow.cli.dead_letter_formatting import print_dead_letters, print_redrive_result
from onceflow.cli.record_formatting import print_polled_records, print_state_entries
from onceflow.cli.sink_transaction_actions import print_document
from onceflow.cli.topology import print_topology
from onceflow.engine.runtime.topology_description import AgentNode, Topology
from onceflow.engine.tables.row_decoders import iter_key_encodings
from onceflow.errors import ConfigError
from onceflow.http.status_page import render_status_page
from onceflow.ids import Partition
from onceflow.kafka.records import RecordRun
from onceflow.observe import logs, metric_definitions
from onceflow.observe.log_events import LogEvent
from onceflow.observe.metrics import WorkerMetrics
from onceflow.operate.records.input_line_reader import InputLine, KeyTimeExtractor
from onceflow.operate.state.changelog_entries import StateRow, TableChangelogSource
from onceflow.operate.state.table_reader import StateQueryResult
from onceflow.serialization.tables.key_prefixes import prefix_encodings
from onceflow.text_sanitizing import escape_controls, format_json, format_one_line

ACTING = [
    *("\n", "\r", "\t", "\0", "\x07", "\x1b[2J", "\x1b]0;x\x07", "\x7f", "\x85", "\x9b31m"),
    *("\u2028", "\u202e", "\u2066", "\ud83d", "\udcff", "\n12:00:00  error: forged", "Traceback"),
    *("[true,1]", "[/b]", "[red]", "[link=x]", "[[", "\\[a]", ":warning:", "<b>", "{{ it }}", "%s"),
]
"""What terminals, their libraries, pages and logs give a meaning to."""


def joined(parts: list[str]) -> str:
    """Join texts; two halves of a character that meet are that character, as in JSON."""
    return "".join(parts).encode("utf-16", "surrogatepass").decode("utf-16", "surrogatepass")


TEXTS = st.lists(
    st.sampled_from(ACTING) | st.text(st.characters(exclude_categories=()), max_size=5), max_size=6
).map(joined)

OBEYED = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]")


def lines(shown: str) -> list[str]:
    """Return the lines of an output; fail if a terminal could not write it, or would obey it."""
    shown.encode()
    assert OBEYED.findall(shown) == []
    return shown.removesuffix("\n").split("\n")


@pytest.fixture(scope="module")
def log():
    """Yield what logs a text in every way, and returns the output in a format."""
    root = logging.getLogger()
    before = root.handlers[:], root.level

    def written(text: str, log_format: logs.LogFormat) -> str:
        out = io.StringIO()
        logs.configure_logging(level="DEBUG", log_format=log_format, stream=out)
        ours = logs.EventLogger("onceflow.x")
        ours.error(LogEvent.WORKER_FAILED, error=text, many=[text], exc_info=ValueError(text))
        logging.getLogger("faust").warning("from %s", text)
        logs.print_to_console(text)
        return out.getvalue()

    yield written
    root.handlers[:], level = before
    root.setLevel(level)


@given(text=TEXTS)
def test_a_log_event_takes_one_terminal_line_and_its_traceback_is_indented(log, text):
    shown = lines(log(text, logs.LogFormat.CONSOLE))
    events = [line for line in shown if line and not line.startswith("    ")]
    assert len(events) == 3
    assert all(re.match(r"\d\d:\d\d:\d\d  ", line) for line in events)


@given(text=TEXTS)
def test_a_json_log_line_is_valid_for_every_parser(log, text):
    first, second = (orjson.loads(line) for line in lines(log(text, logs.LogFormat.JSON)))
    assert first["many"] == [first["error"]]
    if not re.search("[\ud800-\udfff]", text):
        assert second["message"] == f"from {text}"


def letter(text: str) -> dict[str, object]:
    return {
        "id": "0:1",
        "timestamp_ms": 10**18,
        "source": {"topic": text, "partition": 0, "offset": 7},
        "agent": text,
        "sink": None,
        "error": text,
        "size_bytes": 1,
        "is_whole": True,
        "replayed": None,
        "standing": "ready",
    }


def record(value: bytes) -> RecordRun:
    return RecordRun(Partition("t", 0), [7], [value], [value], [2**62], None, 1, 0)


def state(text: str) -> StateQueryResult:
    source = TableChangelogSource("t", "t-changelog", None, (0,))
    return StateQueryResult(source, [StateRow(0, text, None, text)], False, {})


def replay(text: str) -> dict[str, object]:
    return {"letters": [letter(text)], "is_executed": False, "ready": 1}


def topology(text: str) -> Topology:
    return Topology("a", (), (AgentNode(text, 1, text),), (), (), (), ())


def print_record(value: bytes, output: str = "table") -> None:
    print_polled_records(record(value), [0], output, None)


TABLES = {
    "state": (lambda text: print_state_entries(state(text)), 5),
    "dlq list": (lambda text: print_dead_letters({"letters": [letter(text)]}), 1),
    "dlq replay": (lambda text: print_redrive_result(replay(text)), 3),
    "topic read": (lambda text: print_record(json.dumps(text).encode()), 1),
    "topology": (lambda text: print_topology(topology(text)), 7),
}
"""What prints a text in the tables of commands, and how many lines it takes."""


def printed(show, *given) -> str:
    out = io.StringIO()
    with redirect_stdout(out):
        show(*given)
    return out.getvalue()


@pytest.mark.parametrize("command", TABLES)
@given(text=TEXTS)
def test_command_tables_print_any_text_on_one_line(command, text):
    show, height = TABLES[command]
    shown = lines(printed(show, text))
    assert len(shown) == height
    assert format_one_line(text)[:100].strip() in "\n".join(shown)


@given(text=TEXTS)
def test_text_cannot_inject_fields_into_command_json(text):
    shown = lines(printed(print_document, {"error": text, "headers": [{"name": text}]}))
    fields = [line for line in shown if not line.startswith("  ")]
    assert [each.partition(":")[0] for each in fields] == ["error", "headers"]


@settings(max_examples=examples(30))
@given(value=st.recursive(TEXTS | st.integers(-(10**400), 10**400) | st.floats(), st.lists))
def test_command_json_is_valid_for_every_parser(value):
    (line,) = lines(printed(print_json, {"value": value}))
    assert line == format_json({"value": value})
    orjson.loads(format_json({"value": json.loads(line, parse_int=str)["value"]}))


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("[" * 900 + "]" * 900, None),
        ("[" * 300 + r'{"\ud83c":1e999}' + "]" * 300, "[" * 300 + r'{"\\ud83c":null}' + "]" * 300),
        (f"[{'9' * 4_000}]", None),
    ],
    ids=("nested", "all", "large"),
)
def test_command_json_preserves_any_json_value(value, expected):
    assert printed(print_json, json.loads(value)) == f"{expected or value}\n"


def test_a_value_that_json_cannot_represent_prints_as_a_placeholder():
    for value in ({(1, 2): 3, "a": "\ud83c"}, 10**5_000, nested_lists(100_000)):
        assert format_json(value) == '"<unprintable value>"'


def nested_lists(levels):
    value = []
    for _ in range(levels):
        value = [value]
    return value


@settings(max_examples=15)
@given(text=TEXTS)
def test_status_page_status_json_and_metrics_escape_text(text):
    document = troubled_worker(text).build_document()
    page = render_status_page(document)
    page.encode()
    assert not re.search(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202e]", page)
    assert escape(escape_controls(text), quote=False) in page.replace("&#34;", '"').replace(
        "&#39;", "'"
    )
    assert orjson.loads(format_json(document))["kind"] == "worker"
    metrics = WorkerMetrics()
    metrics.update(metric_definitions.DEAD_LETTERS, 1, text)
    assert metrics.render_prometheus().decode()


@given(text=TEXTS, time=st.integers() | st.floats() | st.sampled_from([10**400, 1e308]))
def test_input_lines_become_records_or_raise_a_config_error(text, time):
    line = InputLine(3, json.dumps({"key": text, "at": time}))
    with suppress(ConfigError):
        key, time_s = KeyTimeExtractor("key", "at").extract(line)
        assert (key.encode().decode(), round(time_s * 1000).bit_length() < 64) == (text, True)


@pytest.mark.parametrize("levels", [200, *range(880, 1_000, 10), 2_000, 100_000])
@pytest.mark.parametrize("output", ["table", "json"])
def test_json_of_any_nesting_depth_is_printed(levels, output):
    value = b"[" * levels + b"]" * levels
    assert value.decode() in printed(print_record, value, output)


def test_nan_and_arguments_in_other_encodings_are_accepted():
    assert '["NaN",null]' in printed(print_record, b"[NaN, null]")
    odd = b'[NaN, "NaN", -Infinity, 1' + b"0" * 30 + b"]"
    document = orjson.loads(printed(print_record, odd, "json"))
    assert document["value"] == ["NaN", "NaN", "-Infinity", 1e30]
    assert b"\xff" in iter_key_encodings("\udcff")
    assert b"\xff" in prefix_encodings("\udcff")
