"""What users of windows write, and what their producers do. Each function adds one feature.

Features are applied in the order of this file, so each can adapt to the earlier ones.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple
from zoneinfo import ZoneInfo

from simulation.plain.windows.kinds import PERIODS_MS, Calendar, Hopping, Sessions, Sliding
from simulation.plain.windows.program import DORMANT, EMPTY, NEW, Table

_HOUR_MS = 3_600_000


class Feature(NamedTuple):
    """A program has one or two features that are steps, and each other one by its ``chance``."""

    add: Callable
    is_step: bool
    chance: float


FEATURES: dict[str, Feature] = {}


def feature(chance, *, is_step=False):
    def register(add):
        FEATURES[add.__name__] = Feature(add, is_step, chance)
        return add

    return register


def step(weight):
    return feature(weight, is_step=True)


@feature(0.2)
def topic_list(program, random):
    program.topics.append("usage.zeta")


@feature(0.2)
def topic_pattern(program, random):
    program.is_pattern = True


@feature(0.2)
def dormant_topic(program, random):
    """Its only record is a day older than all others."""
    program.topics.append(DORMANT)


@feature(0.1)
def empty_topic(program, random):
    program.topics.append(EMPTY)


@feature(0.15)
def new_topic(program, random):
    """It is created in the middle of the input, just before its first record."""
    program.is_pattern = True
    program.topics.append(NEW)
    program.added_partitions = random.choice((0, 1, 2))


@feature(0.1)
def history(program, random):
    """A few periods around a change of the clocks are loaded, and then live records follow.

    The old records of a new topic would all be allowed to be late, so its input stays live.
    """
    if NEW not in program.topics and not program.period:
        program.period = random.choice(["day", "day", "day", "day", "week", "month", "year"])
        program.unit_ms = PERIODS_MS[program.period]
        program.time_form = "offset"


@step(2)
def calendar_windows(program, random):
    """With live input, a day begins two seconds after the input."""
    if random.random() < 0.8:
        history(program, random)
    if program.period:
        offset_ms = random.choice([0, 0, 0, 6 * _HOUR_MS, 5 * _HOUR_MS // 2, -_HOUR_MS])
    else:
        local = datetime.fromtimestamp(program.start_ms // 1000 + 2, ZoneInfo(program.zone))
        offset_ms = ((local.hour * 60 + local.minute) * 60 + local.second) * 1000
    windows = Calendar(program.period or "day", program.zone, offset_ms)
    _add_table(program, random, "periods", windows)


@step(2)
def tumbling_windows(program, random):
    size_ms = program.unit_ms * random.choice([1, 1, 2])
    offset_ms = random.choice([0, size_ms // 2000 * 1000])
    _add_table(program, random, "totals", Hopping(size_ms, size_ms, offset_ms))


@step(1.5)
def hopping_windows(program, random):
    size, hop = random.choice([(2, 1), (3, 1), (3, 2)])
    _add_table(program, random, "trends", Hopping(size * program.unit_ms, hop * program.unit_ms))


@step(1.5)
def session_windows(program, random):
    _add_table(program, random, "visits", Sessions(program.unit_ms // 2))


@step(1)
def sliding_windows(program, random):
    """The grace period is the default."""
    program.tables.append(Table("lately", Sliding(program.unit_ms), program.unit_ms, is_read=True))


@step(0.7)
def windowed_sets(program, random):
    windows = Hopping(program.unit_ms * random.choice([1, 2]), program.unit_ms)
    _add_table(program, random, "members", windows, expires=True, is_set=True, is_read=True)


@step(1.2)
def stream_join(program, random):
    """The grace period is the default."""
    program.join = random.choice(["inner", "left", "outer"])


def _add_table(program, random, name, windows, **options):
    grace_ms = program.unit_ms * random.choice([1, 1, 4]) // 2
    program.tables.append(Table(name, windows, grace_ms, **options))


@feature(0.25)
def expires(program, random):
    for table in program.tables:
        table.expires = table.has_fixed_bounds
        table.has_key_index = table.expires and not table.is_set and random.random() < 0.4


@feature(0.25)
def aggregates(program, random):
    program.is_aggregated = all(each.has_final_results for each in program.tables)


@feature(0.25)
def chained_windows(program, random):
    """The results of the first table are rolled up into longer windows."""
    tables = [each for each in program.tables if each.has_final_results]
    if tables and not program.is_aggregated:
        first = tables[0]
        windows = Hopping(2 * program.unit_ms, 2 * program.unit_ms)
        if isinstance(first.windows, Calendar) and program.period in {"day", "week"}:
            windows = Calendar("month", program.zone)
        first.rollup = Table("rollups", windows, 0, is_written_by_callback=random.random() >= 0.5)
        first.rollup.waits_for_sources = True
        if random.random() < (0.6 if first.expires else 0.1):
            first.rollup.expires = True
            first.rollup.grace_ms = first.grace_ms


@feature(0.4)
def running_totals(program, random):
    for table in program.tables:
        table.is_read = not program.is_aggregated


@feature(0.3)
def caught_closed_window(program, random):
    program.catches_closed_windows = any(each.is_read for each in program.tables)


@feature(0.4)
def time_field(program, random):
    program.time_form = random.choice(["offset", "local", "seconds", "milliseconds"])


@feature(0.15)
def local_time_without_zone(program, random):
    if any(isinstance(each.windows, Calendar) for each in program.tables) and not program.join:
        program.time_form = "local without a zone"
        program.mistakes["local time without a zone"] = ["time_zone"]


@feature(0.35)
def regrouped(program, random):
    program.route = "app.group_by"
    if random.random() < 0.5 and not program.is_aggregated:
        program.route = "stream.group_by"


@feature(0.2)
def relayed(program, random):
    program.route = "send"


@feature(0.25)
def duplicates(program, random):
    """Some records are written again, unchanged, long after the interval of ``deduplicate()``."""
    owner = "app" if program.is_aggregated else random.choice(["app", "stream"])
    has_one_topic = len(program.topics) == 1 and not program.is_pattern
    if not has_one_topic and program.route != "send":
        program.route = "app.group_by"
    program.deduplication = owner, random.choice(["key", "key", "topic"])


@feature(0.6)
def disorder(program, random):
    """Records are out of order within every grace period, and some are at a window's bounds."""
    program.traits.add("disorder")


@feature(0.5)
def stragglers(program, random):
    """Some records are out of order by more than the grace period."""
    program.traits.add("stragglers")


@feature(0.15)
def pause(program, random):
    """The producers pause for longer than the idle timeout before their last records."""
    program.traits.add("pause")


@feature(0.25)
def far_future(program, random):
    """One timestamp is two hours or a year ahead."""
    program.traits.add("far future")
