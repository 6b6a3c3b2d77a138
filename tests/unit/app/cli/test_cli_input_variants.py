"""``try`` and ``topic send`` read a variant of a file like the clean one, or name the cause."""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from datetime import UTC, datetime, timedelta, timezone
from random import Random
from types import ModuleType, SimpleNamespace
from typing import NamedTuple

import pytest

import onceflow
from harness.commands.command_line import run_command
from onceflow.cli.target_app_options import KafkaConnectionOptions
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.kafka.configuration import ClientConfig
from onceflow.operate.records import topic_io

NOON = datetime(2026, 2, 3, 12, tzinfo=UTC)
ORDERS = [("Zoë", 1234.5, NOON), ("007", -0.1, NOON + timedelta(seconds=61))]
CLEAN = [(name, amount, at.timestamp()) for name, amount, at in ORDERS]
FIELDS = "--key", "name", "--time", "at"
PRINTED = b'{"topic":"a","partition":0,"offset":0,"ts":1700000000000,"payload":"{}"}\n'


def write_documents(gap, **style):
    return lambda rows: gap.join(json.dumps(each, ensure_ascii=False, **style) for each in rows)


def write_table(separator):
    return lambda rows: "\n".join(separator.join(map(str, e)) for e in (rows[0], rows[0].values()))


# Each list has the ways to write one aspect, with the cause to report; None if it must be read.
LAYOUTS = [
    (write_documents("\n"), None),
    (write_documents("\n\n", indent=2), None),
    (write_documents("", indent="\t"), None),
    (write_documents(" ", separators=(",", ":")), None),
    (lambda rows: json.dumps(rows, ensure_ascii=False), None),
    (lambda rows: json.dumps(rows, ensure_ascii=False, indent=4), None),
    (write_documents(",\n"), "',' after its JSON"),
    *((write_table(each), "not valid JSON") for each in ",;\t"),
]
TITLES = [("", None), ("\n \n", None), ("Orders\n", "not valid JSON"), ("# 1\n", "not valid JSON")]
ENDINGS = [("", None), ("\n\n", None), ("\n{\n", "ends before"), ("\n(2 rows)", "JSON|an array")]
LINE_ENDS = [("\n", None), ("\r\n", None), ("\r", None)]
ENCODINGS = [
    *((each, None) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32")),
    ("cp1252", "not valid UTF-8"),
]
TIMES = [
    (datetime.isoformat, None),
    (lambda at: str(at.astimezone(timezone(timedelta(hours=2)))), None),
    (lambda at: f"{at:%a, %d %b %Y %T %z}", None),
    (datetime.timestamp, None),
    (lambda at: str(int(at.timestamp() * 1000)), None),
    (lambda at: f"{at:%m/%d/%Y %T}", "no valid timestamp"),
]
NUMBERS = [
    (str, None),
    ("{:.3f}".format, None),
    ("{:E}".format, None),
    (lambda number: str(number).replace(".", ","), "not valid JSON"),
    ("{:+}".format, "not valid JSON"),
]


def generate_variant(random):
    """Return a file with at most one fault, and a pattern for its cause."""
    aspects = LAYOUTS, TITLES, ENDINGS, LINE_ENDS, ENCODINGS, TIMES, NUMBERS
    chosen = [random.choice([each for each in ways if not each[1]]) for ways in aspects]
    free = random.randrange(len(aspects))
    chosen[free] = random.choice(aspects[free])
    layout, title, ending, line_end, encoding, spell_time, spell_number = (e for e, _ in chosen)
    rows = [{"name": name, "sum": f"<{sum_}>", "at": spell_time(at)} for name, sum_, at in ORDERS]
    text = re.sub(r'"<(.*?)>"', lambda found: spell_number(float(found[1])), layout(rows))
    return (title + text + ending).replace("\n", line_end).encode(encoding), chosen[free][1]


def create_app(**options):
    app = onceflow.App("shop", broker="onceflow://localhost:1")
    seen = app.topic("seen", value_serializer="json")

    @app.agent(app.topic("orders", key_type=str, value_serializer="json", **options))
    async def copy(stream):
        async for event in stream.events():
            await seen.send(value=[event.key, event.value["sum"], event.timestamp])

    return app


@pytest.fixture
def try_file(tmp_path, monkeypatch):
    def call(content, *words):
        module = ModuleType("variant_shop")
        module.app = create_app()
        monkeypatch.setitem(sys.modules, module.__name__, module)
        (file := tmp_path / "orders").write_bytes(content)
        code, out, said = run_command("try", "variant_shop:app", str(file), "-o", "json", *words)
        return code, [tuple(json.loads(each)["value"]) for each in out.splitlines()], said

    return call


@pytest.fixture
def send_file(tmp_path, monkeypatch):
    """Run ``topic send`` with a topic in memory; return the exit code, records and messages."""

    def call(content, *words, app=None, config=None):
        sent = []

        def send(_topic, value, key, _partition, time_ms, _headers):
            sent.append((key, value, time_ms))
            return asyncio.ensure_future(asyncio.sleep(0))

        producer = SimpleNamespace(send=send, stop=lambda: asyncio.sleep(0))
        admin = SimpleNamespace(
            describe_topics=lambda names: asyncio.sleep(0, names),
            fetch_topic_configs=lambda _: asyncio.sleep(
                0, {"orders": {"retention.ms": "-1"} | (config or {})}
            ),
            close=lambda: None,
        )
        target = SimpleNamespace(
            app=app, runtime=app and get_runtime(app), config=ClientConfig("localhost:1")
        )
        monkeypatch.setattr(topic_io, "NonTransactionalProducer", lambda _: producer)
        monkeypatch.setattr(topic_io, "KafkaAdmin", lambda _: admin)
        monkeypatch.setattr(KafkaConnectionOptions, "connect_to_app_and_cluster", lambda *_: target)
        (file := tmp_path / "orders").write_bytes(content)
        code, _, said = run_command("topic", "send", "orders", "--file", str(file), *words)
        return code, sent, said

    return call


def check_outcome(cause, code, records, said):
    if cause is None:
        assert (code, records) == (0, CLEAN), said
    else:
        assert (code, records) == (2, [])
        assert re.search(rf"Line \d+ .*({cause})", said)


@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(n, marks=pytest.mark.long) for n in range(4, 60))]
)
def test_try_reads_a_variant_like_the_clean_file(try_file, seed):
    content, cause = generate_variant(Random(seed))
    check_outcome(cause, *try_file(content, *FIELDS))


@pytest.mark.parametrize("seed", range(60))
def test_send_reads_a_variant_like_the_clean_file(send_file, seed):
    content, cause = generate_variant(Random(seed))
    code, sent, said = send_file(content, *FIELDS)
    records = [(key.decode(), json.loads(value)["sum"], ms / 1000) for key, value, ms in sent]
    check_outcome(cause, code, records, said)


@pytest.mark.parametrize("has_app", [False, True])
@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b'{\n  "a": 1\n}\n{\n  "a": 2\n}\n', [b'{"a":1}', b'{"a":2}']),
        (b'[{"a": 1}, {"a": 2}]', [b'{"a": 1}', b'{"a": 2}']),
        (b'Orders\n{\n  "a": 1\n}\n', []),
        (b'{"a": 1}\n  "a": 2\n}\n', []),
        (b'{"a": 1}\n{"a": 2', []),
        (PRINTED, [b"{}"]),
        (b"% Auto-selecting Consumer mode\n" + PRINTED, []),
        (PRINTED + b"% Reached end of topic\n", []),
    ],
)
def test_send_sends_no_fragment_without_options(send_file, has_app, content, expected):
    code, sent, _ = send_file(content, app=create_app() if has_app else None)
    assert (code, [value for _, value, _ in sent]) == (0 if expected else 2, expected)


def test_verbatim_lines_are_sent_as_they_are(send_file):
    _, sent, _ = send_file(b"{\n[{}]\nnix\n", "--verbatim", app=create_app())
    assert [value for _, value, _ in sent] == [b"{", b"[{}]", b"nix"]


class Pair(NamedTuple):
    left: dict
    right: dict


@pytest.mark.parametrize(
    ("value_type", "count"), [(None, 2), (dict, 2), (list[dict], 1), (list | None, 1), (Pair, 1)]
)
def test_an_array_is_one_record_if_the_values_are_arrays(send_file, value_type, count):
    _, sent, _ = send_file(b"[{}, {}]", app=create_app(value_type=value_type))
    assert len(sent) == count


@pytest.mark.parametrize(
    ("second", "config", "cause"),
    [
        ({"name": None}, {"cleanup.policy": "compact"}, "Line 2 has no key"),
        ({"note": "x" * 1_000_000}, {}, "Line 2 has a record of 10"),
        ({"at": 4e9}, {"message.timestamp.after.max.ms": "3600000"}, "line 2 .* in the future"),
        ({"at": 1e9}, {"retention.ms": "86400000"}, "line 2 .* ago"),
    ],
)
def test_a_record_that_the_topic_rejects_stops_all_others(send_file, second, config, cause):
    first = {"name": "ann", "at": time.time()}
    code, sent, said = send_file(
        write_documents("\n")([first, first | second]).encode(), *FIELDS, config=config
    )
    assert (code, sent) == (2, [])
    assert re.search(cause, said)


def test_a_timestamp_that_kafka_cannot_hold_stops_all_records(send_file):
    line = b'{"partition":0,"offset":0,"timestamp_ms":%d,"key":"a","value":1,"headers":[]}\n'
    config = {"message.timestamp.type": "LogAppendTime"}
    code, sent, said = send_file(line % (time.time() * 1000) + line % 2**64, config=config)
    assert (code, sent) == (2, [])
    assert "line 2 is after the year 9999" in said
