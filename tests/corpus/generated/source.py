"""Writes the module of a design, as a user would write it.

The engine inspects the code of agents, so closures that interpret a design would not do.
"""

from __future__ import annotations

from textwrap import indent

HEAD = """\
import operator
from contextlib import asynccontextmanager

import faust

import onceflow
from corpus.generated import outside
"""
TOPIC = """
def topic(name):
    return app.topic(name, key_type=str, value_serializer="json")
"""
WINDOWS = {
    "tumbling": "tumbling(2, grace=1)",
    "hopping": "hopping(4, 2, grace=1)",
    "session": "session(2, merge=operator.add, grace=1)",
    "sliding": "sliding(4, merge=operator.add, grace=1)",
}
REFERENCES = {
    "plain": 'app.Table("{p}-prices").follow({p}_reference)',
    "versioned": 'app.Table("{p}-prices", history=3600).follow({p}_reference)',
    "global": 'app.GlobalTable("{p}-prices").follow({p}_reference)',
    "rekeyed": 'app.Table("{p}-prices", key_type=str).follow(\n'
    '    app.group_by({p}_reference, "user", name="{p}-prices")\n)',
}
CHANNELS = {
    "app.group_by": 'app.group_by({p}_input, "user", name="{p}-user")',
    "send": "{p}_relayed",
    "join": 'app.join({p}_input, {p}_replies, within=(0, 0.07), grace=1, name="{p}-paired")',
}
STREAMS = {
    "group_by": 'stream.group_by(lambda value: value["user"], name="{p}-user")',
    "through": "stream.through({p}_relayed)",
    "deduplicate": 'stream.deduplicate("id", within=60, scope="key")',
}


def write_source(design):
    """Return the text of a module that has the design's ``app``."""
    writers = [PartWriter(each) for each in design.parts]
    options = f'topic_partitions={design.partitions}, on_error="{design.on_error}"'
    blocks = [HEAD]
    if set_up := [line for e in writers if e.part.client == "lifespan" for line in e.set_up()]:
        blocks.append(_function("lifespan(app)", [*set_up, "yield"], "@asynccontextmanager"))
        options += ", lifespan=lifespan"
    blocks += [f'app = onceflow.App("shop", {options}, web_enabled=False)', TOPIC]
    for writer in writers:
        blocks += [each.replace("{p}", writer.part.name) for each in writer.write()]
    return "\n\n".join(each.strip("\n") for each in blocks) + "\n"


def _function(signature, body, decorator=""):
    return f"{decorator}\nasync def {signature}:\n" + indent("\n".join(body), "    ")


def _agent(name, arguments, loop, body, set_up=()):
    lines = [*set_up, f"async for {loop}:", indent("\n".join(body), "    ")]
    return _function(f"{name}(stream)", lines, f"@app.agent({', '.join(arguments)})")


def _variable(name):
    return name.replace("-", "_")


class PartWriter:
    """Writes the declarations of one part. In its texts, ``{p}`` stands for the part's name."""

    def __init__(self, part):
        self.part = part

    def write(self):
        part = self.part
        topics = part.inputs + [f"{part.name}-relayed"] * (part.route in {"send", "through"})
        yield "\n".join(f'{_variable(each)} = topic("{each}")' for each in topics)
        yield from self._write_clients()
        for name, form in part.outputs.items():
            yield from self._write_output(name, form)
        yield from self._write_tables()
        if part.is_ahead:
            yield self._write_ahead_function()
        yield self._write_main_agent()
        yield from self._write_other_agents()

    def set_up(self):
        """The statements that create the clients in a task or in the lifespan."""
        part = self.part
        lines = [f'app.{_variable(each)} = outside.Client("{each}")' for each in part.services]
        if part.has_reports:
            tables = {"totals": part.count, "windows": part.window, "prices": part.reference}
            given = ", ".join(f"{part.name}_{name}" for name, form in tables.items() if form)
            lines.append(f"app.{part.name}_reports = outside.Reports({given})")
        return lines

    def _write_clients(self):
        if self.part.client == "module":
            for each in self.part.services:
                yield f'{_variable(each)} = outside.Client("{each}")'
        elif self.part.client == "task":
            yield _function("{p}_set_up()", self.set_up(), "@app.task")

    def _client(self, role):
        """Return the expression for a service's client, and the statements before the loop."""
        is_local = self.part.client == "agent"
        if is_local and not (role == "service" and self.part.is_ahead):
            return "client", [f'client = outside.Client("{{p}}-{role}")']
        if is_local:
            return f'outside.Client("{{p}}-{role}")', []
        return f"{'' if self.part.client == 'module' else 'app.'}{{p}}_{role}", []

    def _write_output(self, name, form):
        sink = f"{_variable(name)}_sink"
        if form in {"send", "topic"}:
            yield f'{sink} = topic("{name}")'
        elif form == "function":
            yield _function(f"{sink}(row)", [f'await outside.Client("{name}").post(row)'])
        elif form == "agent":
            yield f'{sink}_copy = topic("{name}")'
            body = [f'await {sink}_copy.send(key=row["user"], value=row)']
            yield _agent(sink, [f'topic("{name}-inbox")'], "row in stream", body)
        else:
            yield f'{sink} = outside.database("{name}", "{form}")'

    def _emit(self, output, row):
        if self.part.outputs[f"{self.part.name}-{output}"] == "send":
            return f"await {{p}}_{output}_sink.send(key=user, value={row})"
        return f"yield {row}"

    def _sink_argument(self, output):
        is_sent = self.part.outputs[f"{self.part.name}-{output}"] == "send"
        return [] if is_sent else [f"sink=[{{p}}_{output}_sink]"]

    def _write_tables(self):
        part = self.part
        if part.count:
            yield '{p}_totals = app.Table("{p}-totals", default=int)'
        if part.has_cache:
            yield '{p}_cache = app.Table("{p}-cache")'
        if part.reference:
            yield "{p}_prices = " + REFERENCES[part.reference]
        if part.reader == "view":
            body = ["return view.json({p}_prices.get(user))"]
            yield _function("{p}_page(view, request, user)", body, '@app.page("/{p}/{user}")')
        if part.window:
            yield from self._write_window()
        if part.timeout:
            row = '{"user": user, "last": last}'
            yield _function("{p}_time_out(user, last)", [self._emit("timeouts", row)])
            call = {
                "timer": 'Timers("{p}-timeout", on_due={p}_time_out, grace=1',
                "ttl": 'Table("{p}-timeout", ttl=2, on_expire={p}_time_out',
            }[part.timeout]
            yield f"{{p}}_timeout = app.{', '.join([call, *self._sink_argument('timeouts')])})"

    def _write_window(self):
        if self.part.window == "aggregate":
            yield (
                '{p}_windows = app.windowed_aggregate(\n    "{p}-window", '
                'onceflow.Windows(size=2, grace=1), value="cents", aggregates=("count", "sum"),\n'
                '    output=onceflow.Output(app.topic("{p}-sums", value_serializer="raw"), '
                'emit="final"),\n)'
            )
            return
        arguments = ['"{p}-window"', "default=int"]
        if "window" in self.part.callbacks:
            row = '{"user": user, "start": start, "cents": cents}'
            body = ["user, (start, _) = key", self._emit("windows", row)]
            yield _function("{p}_close(key, cents)", body)
            arguments += ["on_window_close={p}_close", *self._sink_argument("windows")]
        yield f"{{p}}_windows = app.Table({', '.join(arguments)}).{WINDOWS[self.part.window]}"

    def _idempotency_key(self, method="idempotency_key"):
        """Offsets of the topics that the application writes depend on where commits fall."""
        is_stable = self.part.route in {None, "deduplicate"} and self.part.call != "key order"
        return f", faust.current_event().{method}()" if is_stable else ""

    def _write_ahead_function(self):
        client, _ = self._client("service")
        is_joined = self.part.route == "join"
        if self.part.call == "batch":
            values = "[each for each, _ in values]" if is_joined else "values"
            keys = self._idempotency_key("idempotency_keys")
            return _function(
                "{p}_call(values)", [f"return await {client}.post_all({values}{keys})"]
            )
        body = ["value, _ = value"] * is_joined
        if self.part.has_cache:
            body.append("await {p}_cache.lookup(faust.current_event().key)")
        body.append(f"return await {client}.post(value{self._idempotency_key()})")
        return _function("{p}_call(value)", body)

    def _list_main_arguments(self):
        part = self.part
        options = {
            CHANNELS.get(part.route, "{p}_input"): True,
            f'on_error="{part.on_error}"': part.on_error,
            'order="time"': part.is_ordered,
            "after=[{p}_prices]": part.reader == "after",
            "ahead={p}_call": part.is_ahead,
            f"at_once={part.at_once}": part.at_once,
            "batch=4": part.call == "batch",
            "concurrency=4": part.call == "key order",
            'in_order="key"': part.call in {"ahead by key", "key order"},
            "transient=onceflow.is_transient_error": part.call_option == "transient",
            "rate_limit=200": part.call_option == "rate_limit",
        }
        return [text for text, is_used in options.items() if is_used] + self._sink_argument(
            "results"
        )

    def _write_main_agent(self):
        part = self.part
        client, set_up = self._client("service") if part.call else ("", [])
        call = f'row["answer"] = await {client}.post(value{self._idempotency_key()})'
        value = "value, answer" if part.is_ahead else "value"
        if part.route == "join":
            value = value.replace("value", "(value, _)")
        price = "[user].value()" if part.reference == "versioned" else ".get(user)"
        steps = {
            f"user, ({value}) = event.key, event.value": True,
            'row = {"n": value["n"], "user": user}': True,
            call: part.call in {"inline", "key order"},
            'row["answer"] = answer': part.is_ahead,
            '{p}_cache[user] = row["answer"]': part.has_cache,
            f'row["price"] = {{p}}_prices{price}': part.reader in {"agent", "after"},
            '{p}_totals[user] += value["cents"]': part.count,
            'row["total"] = {p}_totals[user]': part.count == "alone",
            '{p}_windows[user] += value["cents"]': part.window in WINDOWS,
            'row["recent"] = {p}_windows[user].value()': part.window == "sliding",
            '{p}_timeout.set(user, event.timestamp + 2, value["n"])': part.timeout == "timer",
            '{p}_timeout[user] = value["n"]': part.timeout == "ttl",
            f"{call}  # after the writes": part.call == "after a write",
            self._emit("results", "row"): True,
        }
        body = [text for text, is_used in steps.items() if is_used]
        loop = f"event in {STREAMS.get(part.route, 'stream')}.events()"
        return _agent("{p}_process", self._list_main_arguments(), loop, body, set_up)

    def _write_other_agents(self):
        part = self.part
        if part.route == "send":
            body = ["await {p}_relayed.send(key=user, value=value)"]
            yield _agent("{p}_relay", ["{p}_input"], "user, value in stream.items()", body)
        if part.count == "shared":
            body = ['{p}_totals[user] -= value["cents"]']
            yield _agent("{p}_refund", ["{p}_refunds"], "user, value in stream.items()", body)
        if part.window == "aggregate":
            body = ["{p}_windows.update(batch)"]
            yield _agent("{p}_add_up", ["{p}_input"], "batch in stream.batches()", body)
        if part.neighbour:
            client, set_up = self._client("neighbour")
            source = "{p}_" + {"own topic": "notes"}.get(part.neighbour, part.neighbour)
            body = [f"await {client}.post(value, faust.current_event().idempotency_key())"]
            yield _agent("{p}_notify", [source], "value in stream", body, set_up)
