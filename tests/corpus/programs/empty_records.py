"""Programs that deduplicate records without a value."""

from __future__ import annotations

from corpus.catalogue import USERS, json_topic, program, record


@program("0.2.0")
def reminders_for_empty_requests(app):
    reminders = json_topic(app, "reminders")

    @app.agent(json_topic(app, "requests"))
    async def remind(stream):
        async for user, _ in stream.deduplicate(within=60, name="requests").items():
            await reminders.send(key=user, value=user)

    users = [USERS[n] for n in (0, 0, 1, 0, 1, 2, 2, 0)]
    return [record("requests", user, None, n) for n, user in enumerate(users)]


@program("0.2.0", variants={"across-keys": ("topic",), "within-a-key": ("key",)})
def copy_that_skips_empty_events(app, scope):
    @app.agent(json_topic(app, "events"), sink=[json_topic(app, "copies")], on_error="skip")
    async def copy(stream):
        async for event in stream.deduplicate("id", within=60, name="events", scope=scope):
            yield event

    ids = 1, 1, None, 2, 1, None, 3, 2
    return [record("events", "ann", each and {"id": each}, n) for n, each in enumerate(ids)]
