"""Clicks are deduplicated, repartitioned, and counted in windows per page and sessions per user."""

import operator
from collections import Counter, defaultdict

from acceptance.model import Expected, Record

INPUTS = {"clicks": None, "pages": None}
OUTPUTS = ("views", "visits", "uncounted")
DEPENDENCY = "kafka"
INTERVAL_S = 1

WINDOW_S = 10
GAP_S = 8
GRACE_S = 2


def declare(app, _):
    def topic(name):
        return app.topic(name, key_type=str, value_serializer="json")

    async def report_views(key, count):
        page, (start, _) = key
        await views.send(key=page, value={"from": round(start), "clicks": count})

    async def report_visit(key, count):
        user, (start, _) = key
        await visits.send(key=user, value={"from": round(start), "clicks": count})

    views, visits, late = topic("views"), topic("visits"), topic("uncounted")
    pages = app.Table("pages").follow(topic("pages"))
    per_page = app.Table("per-page", default=int, on_window_close=report_views, late=late)
    per_page = per_page.tumbling(WINDOW_S, grace=GRACE_S)
    per_user = app.Table("per-user", default=int, on_window_close=report_visit, late=late)
    per_user = per_user.session(gap=GAP_S, grace=GRACE_S, merge=operator.add)
    unique = app.deduplicate(topic("clicks"), "id", scope="key", within=3600, name="unique")

    @app.agent(app.group_by(unique, "page", name="page"), after=[pages], order="time")
    async def count_views(stream):
        async for page, _ in stream.items():
            if pages.get(page) == "public":
                per_page[page] += 1

    @app.agent(unique)
    async def count_visits(stream):
        async for user, _ in stream.items():
            per_user[user] += 1


def reference(key, time_s):
    yield Record(time_s, "pages", f"page-{key}", "internal" if key == "5" else "public")


def traffic(number, keys, time_s):
    user, click = keys[number % 16], {"id": 2 * number, "page": f"page-{number % 5}"}
    yield Record(time_s, "clicks", user, click)
    if number % 3 == 0:
        yield Record(time_s + 1.2, "clicks", user, click)
    if number % 2 == 0:
        yield Record(
            time_s + 3.3, "clicks", user, {"id": 2 * number + 1, "page": f"page-{number % 7}"}
        )


def expect(records):
    pages, seen, windows, sessions = {}, set(), Counter(), defaultdict(list)
    for record in records:
        if record.topic == "pages":
            pages[record.key] = record.value
        elif record.value["id"] not in seen:
            seen.add(record.value["id"])
            user, page, time_s = record.key, record.value["page"], record.time_s
            if record.delay_s > WINDOW_S + GRACE_S:
                keys = (user, page) if pages[page] == "public" else (user,)
                yield from (Expected("uncounted", k, record.value, record.written_s) for k in keys)
                continue
            windows[page, int(time_s // WINDOW_S) * WINDOW_S] += pages[page] == "public"
            if not sessions[user] or time_s > sessions[user][-1][-1] + GAP_S:
                sessions[user].append([])
            sessions[user][-1].append(time_s)
    for (page, start), count in (+windows).items():
        yield Expected("views", page, {"from": start, "clicks": count}, start + WINDOW_S + GRACE_S)
    for user, visits in sessions.items():
        for times in visits:
            visit = {"from": round(times[0]), "clicks": len(times)}
            yield Expected("visits", user, visit, times[-1] + GAP_S + GRACE_S)
