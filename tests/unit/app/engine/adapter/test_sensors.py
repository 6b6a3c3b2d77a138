"""An application's sensors are notified of the records that its agents receive."""

from __future__ import annotations

from collections import Counter, defaultdict
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from types import SimpleNamespace

import faust
import pytest
from faust.contrib.opentelemetry import setup_opentelemetry
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import onceflow
from onceflow.engine.adapter.sensor_hooks import SensorHooks
from onceflow.engine.execution.tracing import ABORTED
from onceflow.testing import TopologyDriver

TRACE = "0af7651916cd43dd8448eb211c80319c"


class Heard(faust.Sensor):
    """Notes what it hears."""

    def __init__(self):
        super().__init__()
        self.events = []

    def on_stream_event_in(self, tp, offset, stream, event):
        assert event.message.offset == offset
        self.events.append(("in", tp.partition, offset))
        return {"offset": offset}

    def on_stream_event_out(self, tp, offset, stream, event, state=None):
        assert state == {"offset": offset}
        self.events.append(("out", tp.partition, offset))


def an_app(sensor=None):
    app = onceflow.App("heard", topic_partitions=1, retry_backoff_ms=1)
    if sensor is not None:
        app.sensors.add(sensor)
    return app, app.topic("words", key_type=str, value_type=str)


async def test_a_sensor_is_notified_when_each_record_starts_and_ends(tmp_path):
    sensor = Heard()
    app, words = an_app(sensor)
    failed = set()

    @app.agent(words)
    async def read(stream):
        async for word in stream:
            if word == "b" and word not in failed:
                failed.add(word)
                raise ValueError(word)

    async with TopologyDriver(app, tmp_path) as driver:
        for word in "abc":
            await driver.feed("words", word)
        await driver.settle()
    tried = [0, 1, 1, 2]
    assert sensor.events == [(way, 0, offset) for offset in tried for way in ("in", "out")]


def test_an_application_without_a_custom_sensor_has_no_sensor_overhead():
    app, _ = an_app()
    stream = SimpleNamespace(reader=SimpleNamespace(agent=""))
    assert SensorHooks.for_stream(app, stream).if_needed() is None
    app.sensors.add(faust.Sensor())
    assert SensorHooks.for_stream(app, stream).if_needed() is None


@pytest.fixture
def traced():
    """An application whose spans are exported; returns it, its topic, and the spans by name."""
    exporter = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    app, words = an_app()
    setup_opentelemetry(app, tracer=provider.get_tracer("test"))

    def spans():
        found = defaultdict(list)
        for span in exporter.get_finished_spans():
            found[span.name].append(span)
        return found

    return app, words, spans


def header(trace=TRACE, span="b7ad6b7169203331"):
    return {"traceparent": f"00-{trace}-{span}-01".encode()}


@pytest.fixture
def collected():
    """An exporter to a collector, and the spans that this got, decoded as collectors do."""
    spans = []

    class Collector(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            for resource in ExportTraceServiceRequest.FromString(body).resource_spans:
                spans.extend(span for scope in resource.scope_spans for span in scope.spans)
            self.send_response(200)
            self.send_header("Content-Type", "application/x-protobuf")
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Collector) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield OTLPSpanExporter(f"http://127.0.0.1:{server.server_port}/v1/traces"), spans
        server.shutdown()
        thread.join()


async def test_a_collector_gets_one_trace_through_agents_a_group_by_and_an_async_call(
    collected, tmp_path
):
    exporter, spans = collected
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(exporter))
    app, words = an_app()
    setup_opentelemetry(app, tracer=provider.get_tracer("test"))
    copies = app.topic("copies", key_type=str, value_type=str)
    ends = app.topic("ends", key_type=str, value_type=str)
    inside = []

    async def ask(word):
        inside.append(trace.get_current_span().get_span_context().trace_id)
        return word

    @app.agent(words)
    async def group(stream):
        async for word in stream.group_by(str, name="word"):
            await copies.send(value=word)

    @app.agent(copies, ahead=ask)
    async def copy(stream):
        async for word, _ in stream:
            await ends.send(value=word)

    @app.agent(ends)
    async def end(stream):
        async for _ in stream:
            pass

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a", headers=header())
        await driver.settle()
        [last] = driver.outputs("ends")
        assert [name for name, _ in last.headers].count("traceparent") == 1
    provider.shutdown()  # it exports the rest
    found = {span.name: span for span in spans}
    assert len(found) == len(spans)
    regrouped = next(name for name in found if "word-repartition" in name)
    chain = ["words process", regrouped, "copies process", "ends process"]
    ahead = found.pop("copies ahead")
    assert {*found} == {*chain}
    parent = "b7ad6b7169203331"
    for name in chain:
        span = found[name]
        assert (span.trace_id.hex(), span.parent_span_id.hex()) == (TRACE, parent)
        if name == "copies process":
            assert ahead.parent_span_id.hex() == parent
        parent = span.span_id.hex()
    assert inside == [int(TRACE, 16)]


@pytest.mark.parametrize("how", ["take", "batches"])
async def test_records_delivered_together_have_one_span_with_links(how, traced, tmp_path):
    app, words, spans = traced

    @app.agent(words)
    async def read(stream):
        async for _ in stream.take(3, within=60) if how == "take" else stream.batches():
            pass

    traces = [f"{number:032x}" for number in (1, 2, 3)]
    async with TopologyDriver(app, tmp_path) as driver:
        for each in traces:
            await driver.feed("words", "a", headers=header(each))
        await driver.settle()
    linked = [link.context.trace_id for span in spans()["words process"] for link in span.links]
    assert linked == [1, 2, 3]


async def test_spans_of_an_aborted_attempt_are_marked_as_aborted(traced, tmp_path):
    app, words, spans = traced
    copies = app.topic("copies", key_type=str, value_type=str)
    failed = []

    @app.agent(words)
    async def read(stream):
        async for word in stream:
            await copies.send(value=word)
            if word == "b" and not failed:
                failed.append(word)
                raise ValueError(word)

    async with TopologyDriver(app, tmp_path) as driver:
        for word in "ab":
            await driver.feed("words", word)
        await driver.settle()
    told = Counter(
        (span.attributes["messaging.kafka.message.offset"], span.status.description)
        for span in spans()["words process"]
    )
    assert told == {(0, ABORTED): 1, (1, "ValueError: b"): 1, (0, None): 1, (1, None): 1}


WAYS = {
    "records": lambda stream: stream,
    "lists": lambda stream: stream.take(5, within=0.01),
    "batches": lambda stream: stream.batches(),
}
ODD_HEADERS = [("n", b"\xff\x00"), ("none", None), ("traceparent", b"\xfe"), ("traceparent", None)]


def _raise(*_, **__):
    raise RuntimeError("broken")


async def processed(app, words, way, tmp_path):
    """Return how often an agent got something, and how many records it sent."""
    got, out = [], app.topic("out")

    @app.agent(words)
    async def read(stream):
        async for each in WAYS[way](stream):
            got.append(each)
            await out.send(value=1, headers=ODD_HEADERS)

    async with TopologyDriver(app, tmp_path) as driver:
        for word in "abcde":
            await driver.feed("words", word, headers=ODD_HEADERS)
        await driver.settle()
        return len(got), len(driver.outputs("out"))


@pytest.mark.parametrize("way", WAYS)
async def test_a_sensor_whose_hooks_all_raise_changes_nothing(tmp_path, way, caplog):
    hooks = [name for name in vars(faust.Sensor) if name.startswith("on_")]
    broken = type("Broken", (faust.Sensor,), dict.fromkeys(hooks, _raise))
    expected = await processed(*an_app(), way, tmp_path / "without")
    assert await processed(*an_app(broken()), way, tmp_path / "with") == expected
    assert sum("sensor_failed" in each.getMessage() for each in caplog.records) == 1


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("hook", ["on_start", "on_end", "shutdown"])
async def test_odd_headers_and_failing_span_processors_change_nothing(tmp_path, way, hook):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(type("Broken", (SpanProcessor,), {hook: _raise})())
    app, words = an_app()
    setup_opentelemetry(app, tracer=provider.get_tracer("test"))
    expected = await processed(*an_app(), way, tmp_path / "without")
    assert await processed(app, words, way, tmp_path / "with") == expected


@pytest.mark.parametrize("way", [*WAYS, "filter"])
@pytest.mark.parametrize("has_effects", [False, True])
async def test_spans_of_failed_records_have_the_exception(
    tmp_path, traced, way, has_effects, caplog
):
    app, words, spans = traced
    out = app.topic("out")

    @app.agent(words)
    async def read(stream):
        async for _ in stream.filter(_raise) if way == "filter" else WAYS[way](stream):
            if has_effects:
                await out.send(value=1)
            _raise()

    async with TopologyDriver(app, tmp_path) as driver:
        await driver.feed("words", "a")
        await driver.settle()
    found = spans()["words process"]
    assert len(found) == 4
    for span in found:
        assert span.status.status_code is trace.StatusCode.ERROR
        assert [each.attributes["exception.message"] for each in span.events] == ["broken"]
    assert "Failed to detach" not in caplog.text
