"""Commands read a class as a topic does, and show its external form."""

from __future__ import annotations

import asyncio
import json
import re
import sys
from base64 import b64encode
from contextlib import nullcontext
from types import ModuleType

import pytest
from faust.exceptions import DecodeError

from harness.commands.command_line import run_command
from harness.sampling import seeds
from onceflow.engine.runtime.runtime import get_runtime
from onceflow.engine.tables.row_decoders import RowFilter, create_row_decoder, iter_key_encodings
from onceflow.errors import ConfigError
from onceflow.kafka import changelog_reader
from onceflow.operate.records.input_line_encoder import LineFormat, LineToRecordEncoder
from onceflow.operate.records.input_line_reader import InputLine, KeyTimeExtractor
from onceflow.operate.state import table_reader
from onceflow.operate.state.changelog_entries import TableChangelogSource
from onceflow.operate.state.table_reader import read_state_from_changelog
from onceflow.operate.state_edit import plan_state_edit
from onceflow.testing.memory_clients import MemoryReader, PendingRecord
from property.classes.generation import SEEDS, sample_of, samples
from property.classes.oracle import (
    attempt,
    canonical,
    fields_of,
    input_of,
    published,
    read,
    unvalidated,
    written,
)
from property.classes.probes import Place, agent, as_bytes, check, expect_input
from property.classes.rejections import in_output, in_state, in_state_set


def expect_shown(probe, label, forms):
    """Expect one of these forms. Commands print valid JSON, so NaN and infinity are strings."""
    if forms:
        probe.expect(
            label, *(re.sub("NaN|Infinity", r'"\g<0>"', canonical(each)) for each in forms)
        )


class Try(Place):
    """``onceflow try`` reads a line; the agent sends the value on, and the command prints it."""

    def declare(self, app, probe):
        kind = probe.sample.kind
        output = app.topic(f"{probe.name}-out", value_type=kind)
        for value in expect_input(probe, "value"):
            expect_shown(probe, "printed", attempt(published, probe.sample, value))

        def handle(_, value):
            probe.see("value", value)
            return output.send(value=value)

        agent(app, app.topic(probe.name, value_type=kind), probe.name, handle)

    async def drive(self, bench):
        module, files = ModuleType("generated_shop"), []
        module.app = bench.make_app()
        bench.monkeypatch.setitem(sys.modules, module.__name__, module)
        for probe in bench.probes:
            (bench.directory / probe.name).write_bytes(as_bytes(*input_of(probe.sample)) + b"\n")
            files.append(f"{probe.name}={bench.directory / probe.name}")
        words = ("try", "generated_shop:app", *files, "-o", "json")
        code, printed, said = await asyncio.to_thread(run_command, *words)
        if code not in (0, 1):
            raise ConfigError(said)
        shown = {each["topic"]: each["value"] for each in map(json.loads, printed.splitlines())}
        for probe in bench.probes:
            if f"{probe.name}-out" in shown:
                probe.see("printed", canonical(shown[f"{probe.name}-out"]))
            failed = re.search(rf"\b{probe.name}: .* failed:\n(?:.*\n)*? *([\w.]+Error: .*)", said)
            if failed:
                probe.errors["try"] = failed[1]


class TopicSend(Place):
    """The record that ``onceflow topic send`` makes of a line."""

    def declare(self, app, probe):
        expect_input(probe, "value")
        topic = app.topic(probe.name, value_type=probe.sample.kind)
        agent(app, topic, probe.name, lambda _, value: probe.see("value", value))

    async def drive(self, bench):
        app = bench.make_app()
        async with bench.start() as driver:
            for probe in bench.probes:
                writer = LineToRecordEncoder(
                    app, probe.name, LineFormat(KeyTimeExtractor(None, None))
                )
                record = await writer.encode_line(InputLine(1, json.dumps(*input_of(probe.sample))))
                await driver.feed(probe.name, record.value)
            await bench.settle(driver, "input")


def stopped_app(bench):
    """Return the application as commands see it, and its tables by name."""
    bench.monkeypatch.setattr(
        changelog_reader, "ChangelogReader", lambda _, at, **_how: MemoryReader(bench.log, at)
    )
    bench.monkeypatch.setattr(table_reader, "open_reader_pool", nullcontext)
    app = bench.make_app()
    return app, {
        each.name: TableChangelogSource(
            each.name, each.changelog_topic_name, create_row_decoder(each), (0,)
        )
        for each in get_runtime(app).state_registry.list_state_sources()
    }


def as_stored(sample):
    """Return in a list the JSON that a table has for a value, if no library writes it."""
    value = sample.value()
    if isinstance(value, tuple | dict) and sample.field_type in ("bytes", "binary"):
        return [json.loads(json.dumps(value, default=str))]  # Faust stores the repr of bytes.
    if (sample.library, sample.field_type) == ("pydantic dataclass", "tuple keys"):
        return [
            {"cents": value.cents, "item": {str(key): each for key, each in value.item.items()}}
        ]
    return []


class StateGet(Place):
    """``onceflow state get`` shows the external form of an entry, or all its stored fields."""

    def declare(self, app, probe):
        sample = probe.sample
        table = app.Table(probe.name, value_type=sample.kind)
        probe.may_reject = in_state(sample) or in_output(sample)
        forms = attempt(written, sample, sample.value()) + attempt(fields_of, sample.value())
        forms += as_stored(sample)
        expect_shown(probe, "shown", [] if probe.may_reject else forms)
        probe.steps = {"write": lambda: table.__setitem__("k", sample.value())}

    async def drive(self, bench):
        async with bench.start() as driver:
            await bench.step(driver, "write")
        _, tables = stopped_app(bench)
        wish = RowFilter(keys=frozenset(iter_key_encodings("k")))
        for probe in bench.live_probes:
            for row in read_state_from_changelog(
                None, tables[probe.name], wish, 1, lambda *_: None
            ).rows:
                probe.see("shown", canonical(row.value))


def as_typed(sample):
    """Return the JSON data for ``state set``, where a pydantic dataclass has bytes in base64."""
    [data] = input_of(sample)
    is_as_stored = sample.option not in ("alias", "computed field")  # These mark a topic's JSON.
    if is_as_stored and (sample.library, sample.field_type) == ("pydantic dataclass", "bytes"):
        item = sample.value().item
        return {
            name: b64encode(item).decode() if each == item.decode() else each
            for name, each in data.items()
        }
    return data


class StateSet(Place):
    """After ``onceflow state set``, an agent reads the given fields, validated at most once."""

    def declare(self, app, probe):
        table = app.Table(probe.name, value_type=probe.sample.kind)
        sample = probe.sample
        given = unvalidated(sample, *input_of(sample))
        if sample.field_type == "float or decimal":  # The text keeps its digits, as in a Decimal.
            given += attempt(read, sample.with_field_type("decimal"), *input_of(sample))
        probe.expect("value", sample.value(), *given, *expect_input(probe, "value"))
        probe.may_reject = in_state_set(sample)
        probe.steps = {"read": lambda: probe.see("value", table["k"])}

    async def drive(self, bench):
        async with bench.start():
            pass
        app, tables = stopped_app(bench)
        for probe in bench.probes:
            try:
                typed = json.dumps(as_typed(probe.sample))
                change = plan_state_edit(app, tables[probe.name], "k", typed)
            except ConfigError as error:
                probe.errors["state set"] = f"ConfigError: {error}"
            except DecodeError as error:
                probe.errors["state set"] = f"a traceback: {error}"
            else:
                topic, number = change.partition
                bench.log.add(
                    [PendingRecord(topic, change.key, change.row, number, None, None)], {}
                )
        bench.lose_stores()
        async with bench.start() as driver:
            await bench.step(driver, "read")


PLACES = {"try": Try(), "topic send": TopicSend(), "state get": StateGet(), "state set": StateSet()}


@pytest.mark.parametrize("seed", seeds(SEEDS, regular=1))
@pytest.mark.parametrize("command", PLACES)
async def test_commands_read_and_show_the_external_form(command, seed, tmp_path, monkeypatch):
    typeable = [each for each in samples(seed, command) if input_of(each)]
    await check(command, PLACES[command], typeable, tmp_path, monkeypatch)


async def test_state_set_reads_the_aliases_of_a_nested_dataclass(tmp_path, monkeypatch):
    outer = [("attrs", "subclass"), ("dataclass", "private field")]
    classes = [sample_of(*each, "pydantic dataclass") for each in outer]
    await check("state set", StateSet(), classes, tmp_path, monkeypatch)
