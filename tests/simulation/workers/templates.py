"""The pieces of source code from which `program` assembles an application.

Every record that a program sends to the topic "out" is a list whose first element is its kind.
"""

from __future__ import annotations

from simulation.workers.model import (
    MODELLED_STEPS,
    TIMER_DELAY_S,
    TTL_CALLBACK_STEPS,
    TTL_STEPS,
    IdScope,
    Sink,
    Source,
    Step,
    Style,
)

HEADER = """\
import asyncio, operator, time
import faust, onceflow, onceflow.sinks
from onceflow.errors import ClosedWindowError, HistoryGone
from simulation.workers.library import Entry
from simulation.workers.table_models import operate
from simulation.workers.library import id_of, items, pairs_in, passes_filter, values_in, weight

# The simulation defines worker_id, has_flags, service, databases and directory.
membership = {{"worker_id": worker_id}} if worker_id else {{}}
flags = dict({flags}) if has_flags else {{}}
app = onceflow.App("{app_id}", {settings}, **membership, **flags)
out = app.topic("out", key_type=str, value_serializer="json")"""

HANDLER_CODE = ("", "service.swallow(error)", "raise service.wrap(error) from None")

SINK_CODE = {
    Sink.TWO_PHASE: 'two_phase_sink = databases["two_phase"].sink("two_phase")',
    Sink.OUTBOX: 'outbox_sink = databases["outbox"].sink("outbox")',
    Sink.SQLITE: """\
sqlite_sink = onceflow.sinks.SQLite(
    str(directory / "rows.db"), name="sqlite", table="rows",
    create_table={"tag": "TEXT", "is_rejected": "INTEGER"},
)""",
    Sink.FILES: """\
files_sink = onceflow.sinks.Files(str(directory / "files"), name="files", roll_interval_s=0.5)""",
    Sink.TOPIC: 'topic_sink = app.topic("yielded", value_serializer="json")',
}

_ON_CLOSE = """
async def close_{table}(key, tags):
    await out.send(key=key[0], value=["closed", "{table}", key[1], tags])
    await service.finish_callback(f"{table} {{key}}")

"""
_WINDOWS = (
    _ON_CLOSE
    + """\
{table} = app.Table("{name}", default=list, on_window_close=close_{table}, late="late-{table}")
{table} = {table}."""
)
_SESSIONS = _WINDOWS + "session({gap}, grace={grace}, merge=operator.add)"
_DEADLINE = """
async def expire_{table}(key, tag):
    await out.send(key=key, value=["deadline", "{table}", "fired", tag, None])
    if weight(tag) % 4 == 0 and not tag.endswith("again"):
        at_s = NOW + 2
        {table}.set(key, at=at_s, value=tag + " again")
        await out.send(key=key, value=["deadline", "{table}", "again", tag + " again", at_s])
    await service.finish_callback(tag)

{table} = app.Timers("{name}", on_due=expire_{table}, OPTIONS)"""
_AGGREGATE = """\
{table} = app.windowed_aggregate(
    "{name}",
    onceflow.WINDOWS, grace={grace}, late="late-{table}"),
    value="weight",
    aggregates=("count", "sum"),
    output=[
        app.topic("changes-{table}", value_serializer="raw"),
        onceflow.Output(app.topic("final-{table}", value_serializer="raw"), emit="final"),
    ],
)"""
_TTL = '{table} = app.Table("{name}", {ttl_options})'
_TTL_CALLBACK = (
    """
{table}_archive = app.Table("{table}_archive", default=list)

async def expire_{table}(key, tags):
    await out.send(key=key, value=["ttl", "{table}", "expire", tags[-1], tags, {expiry_time}])
    {table}_archive[key] += tags{expiry_row}
    await service.finish_callback(f"{table} {{tags}}")

"""
    + _TTL
)
EXPIRY_ROW_CODE = """
    yield {{"tag": f"{table} {{tags[-1]}}", "is_rejected": 0}}"""

_LISTS = '{table} = app.Table("{name}", default=list{value_type}, per_partition=True).'

TABLE_CODE = {
    Step.MAPPING: '{table} = app.Table("{name}", per_partition=True)',
    Step.MEMBERS: '{table} = app.SetTable("{name}", per_partition=True)',
    Step.WINDOW_READS: _LISTS + "tumbling({size}{window_options})",
    # No record is late for these, and their windows are still there at the end of a run.
    Step.GRACE_READS: _LISTS + "tumbling({size}, grace=86_400)",
    Step.SESSION_READS: _LISTS + "session({gap}, grace=86_400, merge=operator.add)",
    Step.SLIDING_READS: _LISTS + "sliding({size}, grace=86_400, merge=operator.add)",
    **{step: _TTL_CALLBACK if step in TTL_CALLBACK_STEPS else _TTL for step in TTL_STEPS},
    Step.COUNT: '{table} = app.Table("{name}", default=int)',
    Step.BALANCE: '{table} = app.Table("{name}", default=int)',
    Step.LIST: '{table} = app.Table("{name}", default=list)',
    Step.NESTED: '{table} = app.Table("{name}")',
    Step.MODEL: '{table} = app.Table("{name}", default=Entry, value_type=Entry)',
    Step.SET: '{table} = app.SetTable("{name}")',
    Step.GLOBAL: '{table} = app.GlobalTable("{name}", default=int)',
    Step.TIMER: """
async def fire_{table}(tag, key):{fee}
    await out.send(key=key, value=["fired", tag])
    if padding := service.timer_padding(tag):
        await out.send(key=key, value=padding)
    await service.finish_timer(tag)

{table} = app.Timers("{name}", on_due=fire_{table}, grace={grace}, per_partition=True)""",
    Step.DEADLINE: _DEADLINE.replace("NOW", "faust.current_event().timestamp").replace(
        "OPTIONS", "grace={grace}"
    ),
    Step.WALL_DEADLINE: _DEADLINE.replace("NOW", "time.time()").replace("OPTIONS", 'clock="wall"'),
    Step.TUMBLING: _WINDOWS + "tumbling({size}, grace={grace})",
    Step.HOPPING: _WINDOWS + "hopping({size}, {hop}, grace={grace})",
    Step.SESSION: _SESSIONS,
    Step.SLOW_SESSION: _SESSIONS,
    Step.EXPIRING: _ON_CLOSE
    + """\
{table} = app.Table("{name}", default=list, on_window_close=close_{table}, late="late-{table}")
{table} = {table}.tumbling({size}, expires=15{key_index})""",
    Step.SLIDING: """\
{table} = app.Table("{name}", default=str, late="late-{table}")
{table} = {table}.sliding({size}, merge=operator.add, grace={grace})""",
    Step.DOWNSTREAM: """
{table}_results = app.topic("{table}-results", key_type=str, value_serializer="json")

async def close_{table}(key, tags):
    await out.send(key=key[0], value=["closed", "{table}", key[1], tags])
    await {table}_results.send(key="all", value=tags)
    await service.finish_callback(f"{table} {{key}}")

async def close_{table}_total(key, tags):
    await out.send(key=key[0], value=["closed", "{table}_total", key[1], tags])

{table} = app.Table("{name}", default=list, on_window_close=close_{table}, late="late-{table}")
{table} = {table}.tumbling({size}, grace={grace})
{table}_total = app.Table("{table}_total", default=list, on_window_close=close_{table}_total)
{table}_total = {table}_total.tumbling({size}, grace=0)

@app.agent({table}_results, name="{table}_total", on_error="retry")
async def add_up_{table}(stream):
    async for tags in stream:
        {table}_total["all"] += tags""",
    Step.CHAINED: """
async def close_{table}(key, tags):
    await out.send(key=key[0], value=["closed", "{table}", key[1], tags])
    {table}_rollup[key[0]] += tags
    {table}_timers.set([key[0], tags[0]], at=key[1][1] + 1, value=tags)
    await service.finish_callback(f"{table} {{key}}")

async def fire_{table}(key, tags):
    {table}_rollup[key[0]] += tags

async def close_{table}_rollup(key, tags):
    await out.send(key=key[0], value=["closed", "{table}_rollup", key[1], tags])

{table} = app.Table("{name}", default=list, on_window_close=close_{table}, late="late-{table}")
{table} = {table}.session({gap}, grace={grace}, merge=operator.add)
{table}_timers = app.Timers("{table}_timers", on_due=fire_{table}, grace=0)
{table}_rollup = app.Table("{table}_rollup", default=list, on_window_close=close_{table}_rollup)
{table}_rollup = {table}_rollup.tumbling({size}, grace=0)""",
    Step.AGGREGATE: _AGGREGATE.replace("WINDOWS", "Windows({size}"),
    Step.HOPPING_AGGREGATE: _AGGREGATE.replace("WINDOWS", "Windows({size}, {hop}"),
    Step.SESSION_AGGREGATE: _AGGREGATE.replace("WINDOWS", "Sessions({gap}"),
    Step.LOOKUP: 'latest = app.Table("latest").follow(right)',
    Step.VERSIONED_LOOKUP: 'versions = app.Table("versions", history={history}).follow(right)',
}

_SET_DEADLINE = """\
if item.delay_s is None:
    at_s = None
    {table}.cancel(item.key)
else:
    at_s = AT
    {table}.set(item.key, at=at_s, value=item.tag)
await out.send(key=item.key, value=["deadline", "{table}", "set", item.tag, at_s])"""

_USE_TTL_TABLE = """\
tags = {table}.get(item.key, [])
if item.ttl_action == "append":
    {table}[item.key] = [*tags, item.tag]
elif item.ttl_action == "delete" and tags:
    del {table}[item.key]
await out.send(
    key=item.key, value=["ttl", "{table}", item.ttl_action, item.tag, tags, time.time()]
)"""

WINDOW_OPTIONS = ("", ", key_index=True", ").relative_to(lambda event: event.timestamp")

_OPERATE = """\
seen = operate("{step}", {table}, item, {seed})
await out.send(key=item.key, value=["{step}", item.tag, seen])"""

STEP_CODE = {
    **dict.fromkeys(MODELLED_STEPS, _OPERATE),
    **dict.fromkeys(TTL_STEPS, _USE_TTL_TABLE),
    Step.SEND: 'await out.send(key=item.key, value=["send", item.tag])',
    Step.SEND_HEADERS: """\
await out.send(key=item.key, value=["send_headers", item.tag], headers={{"name": b"value"}})""",
    Step.TASK: """\
async def send_later():
    await service.sleep(item.tag)
    await out.send(key=item.key, value=["task", item.tag])
task = asyncio.create_task(send_later())
await (asyncio.shield(task) if item.weight % 2 else task)  # a shielded task outlives an abort""",
    Step.ROW: "yield service.row(item)",
    Step.SLEEP: "await service.sleep(item.tag)",
    Step.FALLBACK: """\
try:
    async with asyncio.timeout(service.timeout_s(item)):
        await service.unreliable_call(item)
except TimeoutError:
    pass""",
    Step.CURRENT_EVENT: "faust.current_event()  # the engine must now assume access to every table",
    Step.COUNT: "{table}[item.key] += item.weight",
    Step.GLOBAL: "{table}[item.key] += item.weight",
    Step.LIST: """\
if item.weight % 3:
    {table}[item.key] += [item.tag]
else:
    tags = {table}[item.key]
    tags.append("replaced after the write")
    {table}[item.key] = tags
    tags[-1] = item.tag""",
    Step.MODEL: """\
if item.weight % 2:
    {table}[item.key].add(item.tag)
else:
    entry = {table}[item.key]
    entry.add(item.tag)
    {table}[item.key] = entry""",
    Step.NESTED: """\
entry = {table}.setdefault(item.key, {{"nested": {{"tags": []}}}})
entry["nested"]["tags"].append("replaced after the write")
{table}[item.key]["nested"]["tags"][-1] = item.tag
declined = {table}[item.key]
declined["nested"]["tags"].clear()
if not item.tag:
    {table}[item.key] = declined""",
    Step.SET: """\
{table}[item.key].add(item.tag + " twice" if item.tag in {table}[item.key] else item.tag)""",
    Step.BALANCE: """\
balance = {table}[item.key]
await service.sleep(item.tag)
{table}[item.key] = balance + item.weight""",
    Step.TIMER: f"""\
{{table}}.set(item.tag, at=item.time_ms / 1000 + {TIMER_DELAY_S}, value=item.key)""",
    Step.DEADLINE: _SET_DEADLINE.replace("AT", "item.time_ms / 1000 + item.delay_s"),
    Step.WALL_DEADLINE: _SET_DEADLINE.replace("AT", "time.time() + item.delay_s / 10"),
    Step.TUMBLING: "{table}[item.key] += [item.tag]",
    Step.HOPPING: "{table}[item.key] += [item.tag]",
    Step.EXPIRING: "{table}[item.key] += [item.tag]",
    Step.SESSION: "{table}[item.key] += [item.tag]",
    Step.DOWNSTREAM: "{table}[item.key] += [item.tag]",
    Step.CHAINED: "{table}[item.key] += [item.tag]",
    Step.SLOW_SESSION: """\
try:
    tags = {table}[item.key].value()
except ClosedWindowError:
    tags = []
await service.sleep(item.tag)
{table}[item.key] = [*tags, item.tag]""",
    Step.SLIDING: """\
{table}[item.key] += item.tag + " "
try:
    found = {table}[item.key].value()
except ClosedWindowError:
    found = ""
await out.send(key=item.key, value=["sliding", item.tag, found])""",
    Step.LOOKUP: """\
found = latest.get(item.key)
await out.send(key=item.key, value=["lookup", item.tag, found and found["id"]])""",
    Step.VERSIONED_LOOKUP: """\
try:
    found = versions[item.key].at(item.time_ms / 1000)
except HistoryGone:
    found = {{"id": "expired"}}
await out.send(key=item.key, value=["versioned_lookup", item.tag, found and found["id"]])""",
}

OVERSIZED_SEND_CODE = "await out.send(key=item.key, value=text)"
OVERSIZED_WRITE_CODE = {
    # No step uses the key "big", so the entry is still too large when the record ends.
    **dict.fromkeys((Step.LIST, Step.NESTED, Step.EXPIRING, *TTL_STEPS), "{table}['big'] = [text]"),
    **dict.fromkeys((Step.COUNT, Step.GLOBAL, Step.BALANCE), "{table}[text] += 1"),
    **dict.fromkeys(
        (Step.TIMER, Step.DEADLINE, Step.WALL_DEADLINE), "{table}.set('big', at=0, value=text)"
    ),
    Step.SET: "{table}[item.key].add(text)",
    # A late record writes nothing, so it has to fail at a send.
    **dict.fromkeys(
        (Step.TUMBLING, Step.HOPPING, Step.SESSION, Step.CHAINED),
        "{table}[item.key] += [text]; " + OVERSIZED_SEND_CODE,
    ),
    Step.SLIDING: "{table}[item.key] += text; " + OVERSIZED_SEND_CODE,
}

GROUP_BY_CODE = {
    Source.GROUP_BY: 'stream = stream.group_by(operator.itemgetter("group"), name="{name}")\n',
    Source.ASYNC_GROUP_BY: """\
async def group_of(value):
    await service.sleep("{name} group " + value["id"])
    return value["group"]
stream = stream.group_by(group_of, name="{name}")
""",
}

DEDUPLICATE_CODE = {
    IdScope.RECORD_KEY: "stream = stream.deduplicate({options})\n",
    IdScope.KEY: 'stream = stream.deduplicate(lambda v: v["group"], scope="key", {options})\n',
    IdScope.TOPIC: 'stream = stream.deduplicate(operator.itemgetter("group"), {options})\n',
}

_PLAIN_LOOP = "async for value in stream:\n    values = [value]\n{body}"
_TAKE_LOOP = "async for values in stream.take({size}, within=0.02):\n{body}"
_AHEAD_LOOP = """\
async for value, result in stream:
    assert result == [id_of(value)], result
    result.append("changed by the agent")
    values = [value]
{body}"""
_FILTER = """\
async def is_wanted(value):
    await service.sleep("filter " + id_of(value))
    return passes_filter(id_of(value))
stream = stream.filter(is_wanted)
"""

LOOP_CODE = {
    Style.PLAIN: _PLAIN_LOOP,
    Style.EVENTS: "async for event in stream.events():\n    values = [event.value]\n{body}",
    Style.NOACK: """\
async for event in stream.noack().events():
    values = [event.value]
{body}
    event.ack()""",
    Style.FILTER: _FILTER + _PLAIN_LOOP,
    Style.RETURN: _PLAIN_LOOP + "\n    if weight(id_of(value)) % 3 == 0:\n        return",
    Style.AHEAD: _AHEAD_LOOP,
    Style.AHEAD_BATCH: _AHEAD_LOOP,
    Style.TWO_TASKS: """\
async def consume():
    async for value in stream:
        values = [value]
{body}
async with asyncio.TaskGroup() as tasks:
    tasks.create_task(consume())
    tasks.create_task(consume())""",
    Style.TAKE: _TAKE_LOOP,
    Style.FILTER_TAKE: _FILTER + _TAKE_LOOP,
    Style.PROCESSOR_TAKE: """\
async def delay(value):
    await service.sleep("processor " + id_of(value))
    return value
stream.add_processor(delay)
"""
    + _TAKE_LOOP,
    Style.BATCHES: """\
async for batch in stream.batches():
    await service.sleep("batch")
    values = {decode}
{body}""",
}

AHEAD_CODE = {
    Style.AHEAD: """
async def call_{name}(value):
    for item in items("{name}", "{key_field}", [value]):
        await service.sleep("call " + item.tag)
        await service.attempt(item, "ahead")
    return [id_of(value)]
""",
    Style.AHEAD_BATCH: """
async def call_{name}(values):
    for item in items("{name}", "{key_field}", values):
        await service.sleep("call " + item.tag)
        await service.attempt(item, "ahead")
    return [[id_of(value)] for value in values]
""",
}
AHEAD_OPTIONS = {
    Style.AHEAD: "ahead=call_{name}, at_once=3, call_timeout_s=2",
    Style.AHEAD_BATCH: "ahead=call_{name}, batch=3, call_timeout_s=2",
}

JOINED_TABLES_CODE = """\
left_table = app.Table("left_table").follow({left})
right_table = app.Table("right_table").follow(right)"""
TABLE_JOIN_CODE = """
@app.agent(left_table.join(right_table, how="{how}", by={by!r}, name="tables"), name="pairs")
async def pairs(stream):
    async for key, pair in stream.items():
        ids = pair and [side and side["id"] for side in pair]
        await service.sleep("pair " + key)
        await out.send(key=key, value=["pair", ids])
        await service.finish_callback(f"pair {{ids}}")
"""
