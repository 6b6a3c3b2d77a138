"""Medians over the rounds, the ratios within the run, and both as a table for people."""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from itertools import product

from bench.orders.workload import MODEL_STAGES, STAGES

SCENARIOS = ("steady", "add", "remove", "replace", "lose")
"""The scenarios of the failover benchmark."""

SAVEPOINT_STEPS = ("create", "rollback", "clone")

EXTRA_TABLES = (
    {"cores": "share of a core"},
    {"idle_cores": "share of a core without input"},
    {
        "plain_per_cpu_s": "plain loop, events/s CPU",
        "plain_peak_rss_mb": "its peak MB",
        "plain_ratio": "ours / plain",
        "plain_ratio_with_start": "with start-up",
    },
    {"agent_pause_s": "longest pause of the agent, s", "output_pause_s": "of committed output, s"},
    {
        "worker_restore_s": "a worker's restore, s",
        "create_s": "create, s",
        "rollback_s": "restore, same id, s",
        "clone_s": "restore, new id, s",
        "files_mb": "files, MB",
    },
)
"""The measures of the live, Iceberg and savepoint benchmarks, with their headings."""

BROKER_COSTS = {
    "broker_cores": "broker, cores",
    "load_broker_cores": "without an engine",
    "broker_ms_per_order": "broker ms/order",
    "requests_per_order": "requests/order",
    "produce_per_order": "Produce/order",
    "add_partitions_per_commit": "AddPartitionsToTxn/commit",
    "commits_per_s": "commits/s",
}
"""The measures of the solo rounds of live traffic, with their headings."""

MEASURES = (
    "per_wall_s",
    "per_cpu_s",
    "peak_rss_mb",
    "disk_mb",
    "p50_ms",
    "p99_ms",
    "max_ms",
    "ready_s",
    "pause_round_trips",
    *(f"{scenario}_pause_s" for scenario in SCENARIOS),
    "following_share",
    "kept_share",
    "create_pause_s",
    *(f"{step}_{measure}" for step in SAVEPOINT_STEPS for measure in ("ratio", "rss_mb")),
    "rocksdb_mb",
    *(measure for table in EXTRA_TABLES for measure in table),
    *BROKER_COSTS,
)


@dataclass(frozen=True)
class Goal:
    """A figure to reach: a measure of ``name``, divided by that of ``peer`` if there is one."""

    name: str
    measure: str
    bound: float
    peer: str | None = None
    at_most: bool = False


KEPT_RATES = {"new": 0.8, "skewed": 0.8, "even": 0.5}
"""By the kind of keys: how much of its rate an agent keeps with a larger table."""

ORDERS_WORKLOADS = (*STAGES, *MODEL_STAGES, "whole")
ORDERS_PAIRS = (
    *(("onceflow", peer) for peer in ("baseline", "handwritten", "streams", "bare", "quix")),
    ("onceflow", "arrival"),
    ("arrival", "streams"),
    *(("batch", peer) for peer in ("onceflow", "former_batch", "handwritten", "streams")),
)
LIVE_PAIRS = (
    *(("onceflow", peer) for peer in ("baseline", "arrival", "streams")),
    *(("arrival", peer) for peer in ("baseline", "streams")),
)

GOALS = (
    *(Goal(f"orders-{each}-onceflow", "per_cpu_s", 1, f"orders-{each}-streams") for each in STAGES),
    Goal("orders-whole-onceflow", "per_cpu_s", 2, "orders-whole-streams"),
    Goal("orders-whole-onceflow", "per_cpu_s", 0.5, "orders-whole-handwritten"),
    Goal("orders-whole-batch", "per_cpu_s", 4, "orders-whole-streams"),
    Goal("orders-whole-onceflow", "per_cpu_s", 0.9, "orders-whole-arrival"),
    *(
        Goal(f"live-{shape}-{engine}", measure, bound, f"live-{shape}-{peer}", at_most=True)
        for shape in ("busy", "wide")
        for engine, measure, bound, peer in (
            ("arrival", "cores", 1, "streams"),
            ("onceflow", "cores", 1.1, "arrival"),
            ("onceflow", "p50_ms", 1.25, "arrival"),
        )
    ),
    Goal("live-wide-onceflow", "idle_cores", 1, "live-wide-streams", at_most=True),
    Goal("batch-1k", "per_cpu_s", 400_000),
    Goal("batch-1k", "per_wall_s", 350_000),
    Goal("batch-100k", "per_cpu_s", 90_000),
    Goal("record", "per_cpu_s", 80_000),
    Goal("batch-1k", "per_cpu_s", 2, "streams-1k"),
    Goal("batch-100k", "per_cpu_s", 2, "streams-100k"),
    Goal("batch-1k", "per_cpu_s", 12, "quix-1k"),
    Goal("batch-100k", "per_cpu_s", 7, "quix-100k"),
    Goal("windowed", "per_cpu_s", 20, "windowed-faust"),
    Goal("latency-batch-100", "p99_ms", 1, "latency-streams-100", at_most=True),
    Goal("latency-batch-20", "p99_ms", 0.7, "latency-streams-20", at_most=True),
    Goal("latency-batch-lone", "p50_ms", 30, at_most=True),
    *(Goal(f"state-{kind}", "per_cpu_s", 2, f"state-{kind}-streams") for kind in KEPT_RATES),
    *(
        Goal(f"beside-{broken}", "per_wall_s", 0.8, "beside-alone")
        for broken in ("typing-error", "after-a-write", "after-a-wait", "away")
    ),
    Goal("calls-answers", "per_wall_s", 80),
    Goal("calls-hang-own", "kept_share", 0.9),
    Goal("restore", "per_wall_s", 300_000),
    Goal("restore", "peak_rss_mb", 600, at_most=True),
    Goal("failover-onceflow", "add_pause_s", 2, at_most=True),
    Goal("failover-onceflow", "replace_pause_s", 2, at_most=True),
    Goal("failover-onceflow", "lose_pause_s", 10 + 2, at_most=True),  # The session timeout is 10 s.
    Goal("failover-onceflow", "rocksdb_mb", 256, at_most=True),
    Goal("failover-following", "following_share", 0.25, at_most=True),
    Goal("savepoint", "create_pause_s", 2, at_most=True),
    *(Goal("savepoint", f"{step}_ratio", 3, at_most=True) for step in SAVEPOINT_STEPS),
    *(Goal("savepoint", f"{step}_rss_mb", 10**9 >> 20, at_most=True) for step in SAVEPOINT_STEPS),
    Goal("iceberg-arrow", "plain_ratio", 0.5),
    Goal("iceberg-arrow", "peak_rss_mb", 10**9 >> 20, at_most=True),
    Goal("iceberg-dicts", "plain_ratio", 0.2),
    Goal("iceberg-misfits", "per_cpu_s", 0.5, "iceberg-dicts"),
    Goal("iceberg-misfits", "per_wall_s", 0.5, "iceberg-dicts"),
    Goal("iceberg-pause-commits", "output_pause_s", 0.5, at_most=True),
)


RATIOS = (
    *(
        (f"orders-{workload}-{engine}", f"orders-{workload}-{peer}")
        for workload, (engine, peer) in product(ORDERS_WORKLOADS, ORDERS_PAIRS)
    ),
    *(
        (f"orders-growth-{variant}", "orders-growth-base")
        for variant in ("keys", "partitions", "orders", "workers")
    ),
)
"""Pairs of contestants whose rates and memory are shown as ratios."""


def goals_with(more_rows):
    """The goals of a run that has larger tables as well."""
    found = [*GOALS]
    for rows, (kind, kept) in product(more_rows, KEPT_RATES.items()):
        name = f"state-{kind}"
        found.append(Goal(f"{name}-{rows}", "per_cpu_s", kept, name))
        found.append(Goal(f"{name}-{rows}", "per_cpu_s", 2, f"{name}-streams-{rows}"))
    return found


VERDICTS = {True: "holds", False: "MISSED", None: "(too short a run to tell)"}


def whole(lines):
    """The runs that are whole and verified, by name."""
    by_name = {}
    for line in lines:
        if line.get("verified"):
            by_name.setdefault(line["name"], []).append(line)
    return by_name


def medians(lines, measures):
    """Median of each measure by name, over the runs that are whole and verified."""
    return {
        name: {
            measure: statistics.median(values)
            for measure in measures
            if (values := [line[measure] for line in runs if line.get(measure) is not None])
        }
        for name, runs in whole(lines).items()
    }


def phase_medians(lines):
    """Median over the runs of the quantiles of each phase, by name of those that tell phases."""
    told = {
        name: [line["phases_ms"] for line in runs if "phases_ms" in line]
        for name, runs in whole(lines).items()
    }
    return {
        name: {
            phase: [*map(statistics.median, zip(*(run[phase] for run in runs), strict=True))]
            for phase in runs[0]
        }
        for name, runs in told.items()
        if runs
    }


def round_ratios(lines, name, peer, measure):
    """Return the ratio of a measure in each round that two contestants ran side by side."""
    runs = whole(line for line in lines if line.get("side_by_side") and line.get(measure))
    peers = {line["round"]: line[measure] for line in runs.get(peer, ())}
    ours = {line["round"]: line[measure] for line in runs.get(name, ())}
    return [value / peers[number] for number, value in ours.items() if number in peers]


def verdicts(found, goals, lines=(), *, full=True):
    """Each goal whose figures were measured: what was asked, the figure, and whether it holds.

    A run that is not full gives no verdict: it is over before a virtual machine is warm, and most
    of what we read ahead was read before the count begins. Contestants that ran side by side in
    ``lines`` are judged by the median of their ratios per round.
    """
    rows = []
    for goal in goals:
        value = found.get(goal.name, {}).get(goal.measure)
        if ratios := round_ratios(lines, goal.name, goal.peer, goal.measure):
            value = statistics.median(ratios)
        elif value is not None and goal.peer is not None:
            peer = found.get(goal.peer, {}).get(goal.measure)
            value = value / peer if peer else None
        if value is None:
            continue
        over = f" / {goal.peer}" if goal.peer else ""
        rows.append(
            {
                "goal": f"{goal.name}{over}: {goal.measure}",
                "wanted": f"{'<=' if goal.at_most else '>='} {goal.bound:g}",
                "bound": goal.bound,
                "value": round(value, 3),
                "holds": _holds(goal, value) if full else None,
            }
        )
    return rows


def _holds(goal, value):
    return value <= goal.bound if goal.at_most else value >= goal.bound


def render(lines, titles, goals=GOALS, *, full=True):
    """The tables as text: medians by contestant, then the goals."""
    found, text = medians(lines, MEASURES), []
    head = ("", "events/s wall", "events/s CPU", "peak MB", "disk MB", "p50 ms", "p99 ms", "runs")
    text.append(_columns([head, *(_row(name, title, found, lines) for name, title in titles)]))
    text += _ratio_tables(found, lines)
    phases = phase_medians(lines)
    if phases:
        names = list(dict.fromkeys(name for each in phases.values() for name in each))
        rows = [
            (name, *(" / ".join(map(_number, each.get(one, [None]))) for one in names))
            for name, each in phases.items()
        ]
        text.append(_columns([("phases of epochs, p50 / p99 ms", *names), *rows]))
    pauses = [
        (name, _number(each["pause_round_trips"]))
        for name, each in found.items()
        if "pause_round_trips" in each
    ]
    if pauses:
        text.append(_columns([("pause per commit", "round trips"), *pauses]))
    failovers = [
        (name, *(_number(each[f"{scenario}_pause_s"]) for scenario in SCENARIOS))
        for name, each in found.items()
        if "lose_pause_s" in each
    ]
    if failovers:
        text.append(_columns([("longest pause, s", *SCENARIOS), *failovers]))
    text += _extra_tables(found)
    text += _live_tables(found, lines)
    reached = [
        (row["goal"], row["wanted"], _goal_number(row["value"]), VERDICTS[row["holds"]])
        for row in verdicts(found, goals, lines, full=full)
    ]
    if reached:
        text.append(_columns([("goal", "wanted", "measured", ""), *reached]))
    return "\n\n".join(text)


def _extra_tables(found):
    for headings in EXTRA_TABLES:
        rows = [
            (name, *(_goal_number(each[measure]) for measure in headings))
            for name, each in found.items()
            if headings.keys() <= each.keys()
        ]
        if rows:
            yield _columns([("", *headings.values()), *rows])


def _live_tables(found, lines):
    costs = [
        (name, *(_goal_number(each[m]) if m in each else "not measured" for m in BROKER_COSTS))
        for name, each in found.items()
        if "commits_per_s" in each
    ]
    if costs:
        yield _columns([("solo", *BROKER_COSTS.values()), *costs])
    ratios = []
    for name, (engine, peer_engine) in product(found, LIVE_PAIRS):
        peer = f"{name.removesuffix(engine)}{peer_engine}"
        if cores := round_ratios(lines, name, peer, "cores"):
            latencies = round_ratios(lines, name, peer, "p50_ms")
            cells = (f"{statistics.median(e):.2f}" if e else "-" for e in (cores, latencies))
            ratios.append((f"{name} / {peer}", *cells, " ".join(f"{e:.2f}" for e in cores)))
    if ratios:
        yield _columns([("median ratio, live", "cores", "p50 ms", "cores by round"), *ratios])


def _ratio_tables(found, lines):
    in_turns, side_by_side = [], []
    for name, peer in RATIOS:
        if rates := round_ratios(lines, name, peer, "per_cpu_s"):
            memory = round_ratios(lines, name, peer, "peak_rss_mb")
            cells = (f"{statistics.median(each):.2f}" for each in (rates, memory))
            by_round = " ".join(f"{rate:.2f}" for rate in rates)
            side_by_side.append((f"{name} / {peer}", *cells, by_round))
        elif all("per_wall_s" in found.get(each, ()) for each in (name, peer)):
            cells = (f"{found[name][each] / found[peer][each]:.2f}" for each in MEASURES[:3])
            in_turns.append((f"{name} / {peer}", *cells))
    if in_turns:
        yield _columns([("ratio", "events/s wall", "events/s CPU", "peak MB"), *in_turns])
    if side_by_side:
        head = ("median ratio, side by side", "events/s CPU", "peak MB", "events/s CPU by round")
        yield _columns([head, *side_by_side])


def _row(name, title, found, lines):
    mine = [line for line in lines if line["name"] == name]
    shown = [_number(found.get(name, {}).get(measure)) for measure in MEASURES[:6]]
    bad = [line for line in mine if not line.get("verified")]
    state = f" {_trouble(bad[0])}" if bad else ""
    if levels := [line["level"] for line in mine if "level" in line]:
        state += ", level after warm-up" if all(levels) else ", NOT LEVEL after warm-up"
    return (f"{name}  {title}", *shown, f"{len(mine) - len(bad)}/{len(mine)}{state}")


def _trouble(line):
    """Why a run does not count, in a few words; the JSON line has all."""
    for field, words in (("not_run", "not run"), ("failed", "FAILED")):
        if field in line:
            return f"{words}: {line[field].splitlines()[0][:70]}"
    return "WRONG OUTPUT"


def _number(value):
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:,.1f}"


def _goal_number(value):
    if 0 < value < 0.1:
        return f"{value:.3f}"
    return f"{value:.2f}" if value < 10 else _number(value)


def _columns(rows):
    widths = [max(len(row[i]) for row in rows) for i in range(len(rows[0]))]
    return "\n".join(
        "  ".join(
            cell.ljust(width) if i in (0, len(row) - 1) else cell.rjust(width)
            for i, (cell, width) in enumerate(zip(row, widths, strict=True))
        ).rstrip()
        for row in rows
    )
