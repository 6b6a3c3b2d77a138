"""Freezers report their doors and send heartbeats.

Door events are parsed and sent on to an agent that raises an alarm if a door stays open. Heartbeats
and their timeouts update one row per device in a database.
"""

import math

from acceptance.model import DATABASE, Expected, Record

INPUTS = {"heartbeats": None, "events": None, "sites": None}
OUTPUTS = ("alarms",)
DEPENDENCY = "database"
INTERVAL_S = 1

TIMEOUT_S = 10
GRACE_S = 1

COMMITS = {"alarms": 3 * 3 + 1}
"""A door event is up to three commits old when `watch` counts it: the sender's commit in progress,
the one that sends it, and the reader's in progress. A quiet partition's watermark trails the clock
by three times that delay, because others may write to the topic too. One more commits the alarm.
"""


def declare(app, database):
    def topic(name):
        return app.topic(name, key_type=str, value_serializer="json")

    async def raise_alarm(device, door):
        await alarms.send(key=device, value={"event": door["event"], "site": door["site"]})

    async def mark_offline(device, heartbeat):
        yield {"key": device, "status": "offline", "heartbeat": heartbeat}

    doors, alarms = topic("doors"), topic("alarms")
    sites = app.Table("sites").follow(topic("sites"))
    left_open = app.Timers("left-open", on_due=raise_alarm, grace=GRACE_S)
    silence = app.Timers("silence", on_due=mark_offline, grace=GRACE_S, sink=database)

    @app.agent(topic("events"), after=[sites])
    async def parse(stream):
        async for device, line in stream.items():
            number, state = line.split()
            door = {"event": int(number), "is_open": state == "open", "site": sites.get(device)}
            await doors.send(key=device, value=door)

    @app.agent(doors, order="time")
    async def watch(stream):
        async for event in stream.events():
            if event.value["is_open"]:
                left_open.set(event.key, at=event.timestamp + TIMEOUT_S, value=event.value)
            else:
                left_open.cancel(event.key)

    @app.agent(topic("heartbeats"), sink=[database])
    async def mark_online(stream):
        async for event in stream.events():
            silence.set(event.key, at=event.timestamp + TIMEOUT_S, value=event.value)
            yield {"key": event.key, "status": "online", "heartbeat": event.value}


def reference(key, time_s):
    yield Record(time_s, "sites", key, f"site {key}")


def traffic(number, keys, time_s):
    device = keys[number % 32]
    yield Record(time_s, "heartbeats", device, 2 * number)
    yield Record(time_s + 0.3, "events", device, f"{number} open")
    yield Record(time_s + (25.6 if number % 3 == 0 else 4.6), "events", device, f"{number} closed")
    yield Record(time_s + 5.1, "heartbeats", device, 2 * number + 1)


def expect(records):
    sites, timers = {}, {}

    def fire_until(time_s):
        return [timers.pop(name) for name, timer in [*timers.items()] if timer.due_s <= time_s]

    for record in records:
        yield from fire_until(record.written_s)
        device = record.key
        due_s = max(record.time_s + TIMEOUT_S + GRACE_S, record.written_s)
        if record.topic == "sites":
            sites[device] = record.value
        elif record.topic == "heartbeats":
            row = {"key": device, "heartbeat": record.value}
            yield Expected(DATABASE, device, row | {"status": "online"}, record.written_s)
            timers["silence", device] = Expected(
                DATABASE, device, row | {"status": "offline"}, due_s
            )
        elif record.value.endswith("open"):
            alarm = {"event": int(record.value.split()[0]), "site": sites[device]}
            timers["door", device] = Expected("alarms", device, alarm, due_s)
        else:
            timers.pop(("door", device), None)
    yield from fire_until(math.inf)
