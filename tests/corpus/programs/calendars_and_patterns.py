"""Programs with calendar windows, closed sessions, topic patterns, event types and join times."""

import datetime as dt
import operator

import onceflow
from corpus.catalogue import USERS, json_topic, orders, program, record
from corpus.programs.event_time import clicks, reporter

HOUR_S, DAY_S = 3600, 86400
BERLIN = "Europe/Berlin"


def orders_around(day, step_s):
    """Orders of one user around the start of a day in UTC, which is counted from `T0_S`."""
    return [
        record("orders", "ann", {"user": "ann", "cents": 2**n}, day * DAY_S + (n - 4) * step_s)
        for n in range(8)
    ]


# The clocks of Berlin go forward on day 87, and back on day 297.
GRIDS = {
    "short-day": ("day", {"zone": BERLIN}, orders_around(88, 11 * HOUR_S)),
    "long-day": ("day", {"zone": BERLIN, "offset": 6 * HOUR_S}, orders_around(297, 9 * HOUR_S)),
    "week": ("week", {"offset": dt.timedelta(days=-1)}, orders_around(88, 3 * DAY_S)),
    "month": ("month", {"zone": "America/New_York"}, orders_around(59, 12 * DAY_S)),
    "year": ("year", {"zone": "Asia/Kolkata"}, orders_around(0, 2 * HOUR_S)),
    "offset": (HOUR_S, {"offset": 900}, orders_around(1, 1000)),
}


@program("0.6.0", variants=GRIDS)
def calendar_windows(app, size, options, inputs):
    amounts = app.Table("amounts", default=int, on_window_close=reporter(app))
    amounts = amounts.tumbling(size, grace=10, **options)

    @app.agent(json_topic(app, "orders"))
    async def add(stream):
        async for user, order in stream.items():
            amounts[user] += order["cents"]

    return inputs


@program("0.6.0", variants={name: GRIDS[name] for name in ("short-day", "month", "offset")})
def calendar_aggregate(app, size, options, inputs):
    final = onceflow.Output(app.topic("sums", key_type=bytes, value_serializer="raw"), emit="final")
    windows = onceflow.Windows(size=size, grace=10, **options)
    sums = app.windowed_aggregate(
        "sums", windows, key="user", value="cents", aggregates=("count", "sum"), output=final
    )

    @app.agent(json_topic(app, "orders"))
    async def add(stream):
        async for batch in stream.batches():
            sums.update(batch)

    return inputs


@program("0.6.0")
def hopping_windows_with_an_offset(app):
    amounts = app.Table("amounts", default=int, on_window_close=reporter(app))
    amounts = amounts.hopping(60, 30, offset=12, grace=10)

    @app.agent(json_topic(app, "orders"))
    async def add(stream):
        async for user, order in stream.items():
            amounts[user] += order["cents"]

    return clicks()


@program("0.6.0")
def sessions_that_close_early(app):
    visits = app.Table("visits", default=list, on_window_close=reporter(app))
    visits = visits.session(30, merge=operator.add, grace=10)

    @app.agent(json_topic(app, "clicks"))
    async def collect(stream):
        async for user, at_s in stream.items():
            visits[user] += [at_s]
            if len(visits[user].value()) == 3:
                visits[user].close()

    # The click at 18 s is older than the one that has closed the first session.
    return [record("clicks", "ann", at_s, at_s) for at_s in (0, 10, 20, 18, 25, 30, 35, 100)]


@program("0.6.0", variants={"direct": (False,), "sent": (True,)})
def chained_windows(app, is_sent):
    """The second table has the shorter grace period, and must wait for the first one's results."""
    results = json_topic(app, "minute-totals")
    longer = app.Table("longer", default=int, on_window_close=reporter(app)).tumbling(120, grace=0)

    async def write(key, cents):
        longer[key[0]] += cents

    async def send(key, cents):
        await results.send(key=key[0], value=cents)

    minutes = app.Table("minutes", default=int, on_window_close=send if is_sent else write)
    minutes = minutes.tumbling(60, grace=30)

    @app.agent(json_topic(app, "orders"))
    async def add(stream):
        async for user, cents in stream.items():
            minutes[user] += cents

    if is_sent:

        @app.agent(results)
        async def add_minutes(stream):
            async for user, cents in stream.items():
                longer[user] += cents

    times_s = (0, 70, 100, 125, 110, 160, 250, 300)
    return [record("orders", "ann", 2**n, at_s) for n, at_s in enumerate(times_s)]


@program("0.6.0", variants={"direct": (False,), "group-by": (True,)})
def topic_pattern(app, is_grouped):
    """A topic joins in the second half. ``orders.totals`` never does, because it is an output."""
    matching = app.topic(pattern=r"orders\.[a-z]+$", key_type=str, value_serializer="json")
    totals, results = app.Table("totals", default=int), json_topic(app, "orders.totals")

    @app.agent(matching, name="add")
    async def add(stream):
        source = stream.group_by("user", name="user") if is_grouped else stream
        async for event in source.events():
            totals[event.key] += event.value["cents"]
            await results.send(key=event.key, value=[totals[event.key], event.message.topic])

    countries = ("de", "fr", "de", "fr", "it", "de", "it", "fr")
    return [
        each._replace(topic=f"orders.{country}")
        for each, country in zip(orders(8), countries, strict=True)
    ]


@program("0.6.0")
def selected_event_types(app):
    def select(name):
        return json_topic(app, "events", select=lambda _, headers: headers.get("type") == name)

    refunds = app.Table("refunds").follow(select(b"refund"))
    totals, results = app.Table("totals", default=int), json_topic(app, "results")

    @app.agent(select(b"order"))
    async def add(stream):
        async for user, cents in stream.items():
            totals[user] += cents
            await results.send(key=user, value=[totals[user], refunds.get(user)])

    events = [
        record("events", USERS[n % 2], 2**n, n, {"type": b"order" if n % 3 else b"refund"})
        for n in range(7)
    ]
    return [*events, record("events", "ann", 0, 7)._replace(value=b"not JSON")]


@program("0.6.0", variants={"primary-key": ({},), "foreign-key": ({"by": "customer"},)})
def times_of_joined_entries(app, options):
    """The second half has older entries, so its results get the stored times of the first half."""
    accounts = app.Table("accounts").follow(json_topic(app, "account-changes"))
    customers = app.Table("customers").follow(json_topic(app, "customer-changes"))
    results = json_topic(app, "results")

    @app.agent(accounts.join(customers, **options), name="enrich")
    async def enrich(stream):
        async for event in stream.events():
            await results.send(key=event.key, value=[event.value, event.timestamp])

    def account(user, at_s):
        return record("account-changes", user, {"customer": user}, at_s)

    def customer(user, at_s):
        return record("customer-changes", user, {"since": at_s}, at_s)

    return [
        *(account("ann", 100), customer("bob", 200), account("zoë", 300), customer("zoë", 400)),
        *(customer("ann", 10), account("bob", 20), customer("ann", 500), customer("zoë", 30)),
    ]
