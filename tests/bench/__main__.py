"""Side-by-side benchmarks: a table, and JSON lines.

    python tests/bench [--quick] [--only batch,streams] [--output FILE]

One real Kafka, one input, and one contestant at a time unless ``--side-by-side`` is given. The exit
code is 0 if all that ran was whole and verified. Figures of a machine that does other work at the
same time are worth their ratios at best: the load stands in every line.
"""

from __future__ import annotations

import argparse
import os
import platform
import sys
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path

# Run by its folder, as `make bench` does, this file's own folder heads the path; the modules are
# imported by full names, which tests use as well.
sys.path[:] = [str(Path(__file__).resolve().parents[1])] + [
    entry for entry in sys.path if Path(entry or ".").resolve() != Path(__file__).resolve().parent
]

import confluent_kafka  # noqa: E402
import orjson  # noqa: E402

from bench.baseline import Baseline, unpack_commit  # noqa: E402
from bench.contestants import (  # noqa: E402
    BESIDE,
    GROWTH,
    LARGE_STATE_BY_TIME,
    ROUND_TRIP,
    UNMEASURED,
)
from bench.features import report as feature_report  # noqa: E402
from bench.features import rounds as features  # noqa: E402
from bench.nexmark import PREFIX  # noqa: E402
from bench.orders import live  # noqa: E402
from bench.orders import turns as orders  # noqa: E402
from bench.orders.side_by_side import group_by_workload  # noqa: E402
from bench.places import CACHE, NotRun  # noqa: E402
from bench.rounds import Bench, Size  # noqa: E402
from bench.table import MEASURES, goals_with, medians, render, verdicts  # noqa: E402
from onceflow.localkafka import LocalKafka  # noqa: E402

HEAP_MB = 2_048
FULL = Size(events=4_000_000, restored=5_000_000, latency_s=30.0)
QUICK = Size(
    events=400_000,
    restored=500_000,
    latency_s=5.0,
    nexmark=100_000,
    pipeline=20_000,
    rows=100_000,
    changes=50_000,
    entries=1_000_000,
    snapshots=500,
    bound_s=120.0,
    orders_plan=orders.Plan(portion_orders=10_000, warm_up_limit_s=0),
    live_plan=live.LivePlan(warm_up_s=9, round_s=4, rest_s=4, idle_round_s=2, solo_round_s=2),
)
ROUNDS, SIDE_BY_SIDE_ROUNDS = 5, 3
FEATURE_ROUNDS = 3
QUICK_FEATURE_SCALE = 0.2
LIVE_PHASES = ("warm_up_s", "round_s", "idle_round_s", "solo_round_s")
LIVE_CHANGES = ("orders_per_s", "partitions", "commit_ms", "round_trip_ms")


def parse(arguments):
    """The options of the command line."""
    parser = argparse.ArgumentParser(prog="bench", description=__doc__.splitlines()[0])
    parser.add_argument("--events", type=int, help=f"of the full input; {FULL.events:,}")
    parser.add_argument("--restored", type=int, help=f"records of a changelog; {FULL.restored:,}")
    parser.add_argument(
        "--rows", type=int, nargs="+", help=f"of a large table, and of larger ones; {FULL.rows:,}"
    )
    parser.add_argument("--entries", type=int, help=f"of failover and savepoint; {FULL.entries:,}")
    parser.add_argument("--row-bytes", type=int, help=f"of each row's value; {FULL.row_bytes}")
    parser.add_argument("--round-trip-ms", type=int, help=f"of round-trip; {FULL.round_trip_ms}")
    parser.add_argument(
        "--portions",
        type=int,
        nargs=2,
        metavar=("WARM_UP", "MEASURED"),
        help=f"of orders; {FULL.orders_plan.warm_up} {FULL.orders_plan.measured}",
    )
    parser.add_argument(
        "--warm-up-limit-s",
        type=float,
        help=f"for a level rate of Kafka Streams in orders; {FULL.orders_plan.warm_up_limit_s:g}",
    )
    parser.add_argument(
        "--feature-scale",
        type=float,
        help=f"the factor for the sizes of features; 1, or {QUICK_FEATURE_SCALE} with --quick",
    )
    add_live_options(parser)
    other = parser.add_mutually_exclusive_group()
    other.add_argument(
        "--against", metavar="COMMIT", help="which also runs orders, live, latency and features"
    )
    other.add_argument(
        "--baseline", type=Path, metavar="PYTHON", help="of another checkout, which does the same"
    )
    parser.add_argument(
        "--side-by-side",
        action="store_true",
        help="run the contestants of each orders workload at the same time",
    )
    parser.add_argument(
        "--rounds",
        type=int,
        help=f"{ROUNDS}; {SIDE_BY_SIDE_ROUNDS} with --side-by-side, {FEATURE_ROUNDS} for features, "
        "or 1 for iceberg and savepoint",
    )
    parser.add_argument(
        "--only", default="", help="names or their first words, comma separated; * matches any text"
    )
    parser.add_argument("--without", default="", help="names to leave out, written as for --only")
    parser.add_argument("--quick", action="store_true", help="a tenth of it, one round")
    parser.add_argument("--output", type=Path, help="JSON lines; .cache/bench/results.jsonl")
    parser.add_argument("--list", action="store_true", help="show the names and end")
    return parser.parse_args(arguments)


def add_live_options(parser):
    """Add an option for each phase of live traffic, and for each of its conditions."""
    group = parser.add_argument_group("live traffic")
    for name in LIVE_PHASES:
        default = f"{getattr(FULL.live_plan, name):g}"
        group.add_argument(f"--live-{name.replace('_', '-')}", type=float, help=default)
    for name in LIVE_CHANGES:
        group.add_argument(f"--live-{name.replace('_', '-')}", type=int, help="of every shape")


def live_plan_of(options, plan):
    """Return the plan with the phases and conditions that the options name."""
    phases, changes = (
        {name: value for name in names if (value := getattr(options, f"live_{name}")) is not None}
        for names in (LIVE_PHASES, LIVE_CHANGES)
    )
    for name, value in (phases | changes).items():
        may_be_zero = name in ("idle_round_s", "solo_round_s", "round_trip_ms")
        if value < 0 or (value == 0 and not may_be_zero):
            sys.exit(f"bench: --live-{name.replace('_', '-')} cannot be {value:g}")
    if 1000 % changes.get("orders_per_s", 1):
        sys.exit("bench: --live-orders-per-s must divide 1000, as orders are whole ms apart")
    return replace(plan, **phases, changes=changes)


def baseline_of(options):
    """Return the other version of onceflow that the options name, or None."""
    if options.against is None:
        return options.baseline and Baseline("another checkout", options.baseline)
    try:
        return unpack_commit(options.against)
    except NotRun as error:
        sys.exit(f"bench: {error}")


def size_of(options):
    """How much is to be done."""
    size = QUICK if options.quick else FULL
    named = {name: getattr(options, name) for name in ("restored", "row_bytes", "round_trip_ms")}
    named |= {"baseline": baseline_of(options), "entries": options.entries}
    plan = size.orders_plan
    if options.portions:
        plan = replace(plan, warm_up=options.portions[0], measured=options.portions[1])
    if options.warm_up_limit_s is not None:
        plan = replace(plan, warm_up_limit_s=options.warm_up_limit_s)
    named |= {"orders_plan": plan, "live_plan": live_plan_of(options, size.live_plan)}
    if options.rows:
        named |= {"rows": options.rows[0], "more_rows": tuple(options.rows[1:])}
    size = replace(size, **{name: value for name, value in named.items() if value is not None})
    if options.events is None:
        return size
    return replace(
        size, **dict.fromkeys(("events", "nexmark", "pipeline", "changes"), options.events)
    )


def is_selected(name, pattern):
    """Return whether a name is, or begins with, the words of a pattern.

    The growth of the orders application and its calm traffic need a pattern that names them.
    """
    for prefix in (orders.GROWTH, live.CALM):
        if name.startswith(prefix) and not f"{pattern}-".startswith(prefix):
            return False
    return fnmatchcase(f"{name}-", f"{pattern}-*")


def selected(turns, only):
    """The turns whose names are, or begin with, the words of one of ``only``.

    Without it all but a few.
    """
    wanted = [name for name in only.split(",") if name]
    unknown = [name for name in wanted if not any(is_selected(turn[0], name) for turn in turns)]
    if unknown:
        known = ", ".join(turn[0] for turn in turns)
        sys.exit(f"bench: nobody is called {', '.join(unknown)}; there are {known}")
    if not wanted:
        on_request = (UNMEASURED, GROWTH, BESIDE, ROUND_TRIP, PREFIX, *LARGE_STATE_BY_TIME)
        on_request += (orders.GROWTH, live.CALM, "failover", "iceberg", "savepoint")
        return [turn for turn in turns if not turn[0].startswith(on_request)]
    return [turn for turn in turns if any(is_selected(turn[0], name) for name in wanted)]


def choose_turns(turns, options):
    """Return the turns of ``--only``, except those of ``--without``."""
    left_out = selected(turns, options.without) if options.without else []
    return [turn for turn in selected(turns, options.only) if turn not in left_out]


def run_rounds(bench, turns, options):
    """Yield the lines of all rounds. Contestants that cannot run side by side take turns."""
    names = [name for name, _, _ in turns]
    is_single = options.quick or all(name.startswith(("iceberg", "savepoint")) for name in names)
    usual_rounds = SIDE_BY_SIDE_ROUNDS if options.side_by_side else ROUNDS
    rounds = options.rounds or (1 if is_single else usual_rounds)
    for group in group_by_workload(names) if options.side_by_side else ():
        say(f"side by side: {', '.join(group)}")
        yield from bench.run_side_by_side(group, rounds)
        turns = [turn for turn in turns if turn[0] not in group]
    for group in group_by_workload(names, live.PREFIX):
        say(f"side by side: {', '.join(group)}")
        yield from bench.run_live(group, options.rounds or min(rounds, SIDE_BY_SIDE_ROUNDS))
        turns = [turn for turn in turns if turn[0] not in group]
    for number in range(1, rounds + 1):
        for name, _, measure in turns:
            yield bench.run(name, number, measure)


def machine():
    """What the figures were measured on."""
    return {
        "name": "machine",
        "cpus": os.cpu_count(),
        "machine": platform.machine(),
        "python": platform.python_version(),
        "confluent_kafka": confluent_kafka.__version__,
        "librdkafka": confluent_kafka.libversion()[0],
        "load1": round(os.getloadavg()[0], 1),
    }


def say(text):
    """Tell people what happens."""
    print(text, flush=True)


def list_turns(size):
    """Return every name with its title, as turns that cannot be taken."""
    turns = [(name, title, None) for name, title, _ in Bench("", CACHE, size, say).turns()]
    return turns + [(name, title, None) for name, title in features.list_titles().items()]


def feature_bench_of(options, names, size):
    """Return the benchmark of the features among the names."""
    scale = options.feature_scale or (QUICK_FEATURE_SCALE if options.quick else 1)
    rounds = options.rounds or (1 if options.quick else FEATURE_ROUNDS)
    return features.FeatureBench(names, rounds, scale, size.baseline)


def summarize(lines, turns, size, write):
    """Write the medians and the verdicts of the contestants, and return their table."""
    found, goals = medians(lines, MEASURES), goals_with(size.more_rows)
    is_of_state = all(name.startswith("state-") for name, _, _ in turns)
    full = size.changes >= FULL.changes if is_of_state else size.events >= FULL.events
    full = full and size.entries >= FULL.entries
    write({"name": "medians", "medians": found, "goals": verdicts(found, goals, lines, full=full)})
    return render(lines, [(name, title) for name, title, _ in turns], goals, full=full)


def main(arguments):
    """Run the benchmarks; returns the exit code."""
    options = parse(arguments)
    CACHE.mkdir(parents=True, exist_ok=True)
    size = size_of(options)
    output = options.output or CACHE / "results.jsonl"
    if options.list:
        for name, title, _ in list_turns(size):
            say(f"{name:34} {title}")
        return 0
    names = {name for name, _, _ in choose_turns(list_turns(size), options)}
    feature_bench = feature_bench_of(options, names, size)
    has_contestants = not names <= features.list_titles().keys()
    lines = []
    with output.open("ab") as file, ExitStack() as stack:

        def write(line):
            file.write(orjson.dumps(line) + b"\n")
            file.flush()

        def record(new_lines):
            for line in new_lines:
                write(line)
                say(orjson.dumps(line).decode())
                yield line

        write(machine())
        feature_lines = list(record(feature_bench.run_in_driver()))
        if has_contestants or feature_bench.command_names:
            root = stack.enter_context(tempfile.TemporaryDirectory(dir=CACHE, prefix="run-"))
            kafka = stack.enter_context(LocalKafka(heap_mb=HEAP_MB, progress=say))
            feature_lines += record(feature_bench.run_commands(kafka.bootstrap))
        tables = [feature_report.render(feature_lines)] if feature_lines else []
        if has_contestants:
            broker_pid = kafka.pid() if kafka.owned else None
            bench = Bench(kafka.bootstrap, Path(root), size, say, broker_pid)
            turns = [turn for turn in bench.turns() if turn[0] in names]
            lines += record(run_rounds(bench, turns, options))
            tables.append(summarize(lines, turns, size, write))
    for table in tables:
        say(f"\n{table}")
    say(f"\nJSON lines: {output}; load average over the last minute: {os.getloadavg()[0]:.1f}")
    lines += [line for line in feature_lines if not line["is_baseline"]]
    return 0 if all(line.get("verified") or "not_run" in line for line in lines) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
