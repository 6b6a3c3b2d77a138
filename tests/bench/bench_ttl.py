"""Measures a table of unique ids without a TTL, with a TTL, and in Quix Streams with a TTL.

    python tests/bench/bench_ttl.py [--ids N] [--keep N] [--only plain,ttl,quix] [--limit-s S]

All contestants read the same topic with exactly-once, one after another. Each prints a JSON line.
The summary shows the peak RSS and store size in each tenth of a run. The exit code is 1 if a final
state is wrong or a goal is missed.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path

from confluent_kafka import Consumer

sys.path.insert(0, str(Path(__file__).parents[1]))

from bench import ttl
from bench.contestants import COMMIT_MS
from bench.peers import quix
from bench.places import CACHE, PEERS, TESTS, NotRun, RunFailed
from bench.process import ContestantProcess
from bench.topics import drop_topics, ends_of, partitions_of, read_columns
from bench.watch import LOOK_S, CommittedOffsets, ProcessTree
from onceflow.localkafka import LocalKafka

CONTESTANTS = ("plain", "ttl", "quix")
SOURCE = "ids"
TENTHS = 10
HEAP_MB = 2_048
MB = 1 << 20
QUIET_S, QUIET_ATTEMPTS = 3.0, 40
"""A contestant has committed its last deletions if its changelog does not grow for this long."""

VERIFIED_PER_S = 10_000
"""Fewer ids than the verifier reads per second. It sets the verifier's timeout."""


@dataclass
class Result:
    """The figures of one contestant. The lists have the peak of each tenth that it reached."""

    name: str
    load1: float
    ids: int = 0
    per_cpu_s: int | None = None
    per_wall_s: int | None = None
    rss_mb: list[float] = field(default_factory=list[float])
    disk_mb: list[float] = field(default_factory=list[float])
    stopped_disk_mb: float = 0.0
    live: int = 0
    wrong: int = 0

    def add_sample(self, tenth: int, rss_mb: float, disk_mb: float) -> None:
        """Raise the peaks of a tenth. Tenths that one commit skipped get the same sample."""
        for peaks, sample in ((self.rss_mb, rss_mb), (self.disk_mb, disk_mb)):
            peaks.extend([sample] * (tenth + 1 - len(peaks)))
            peaks[tenth] = max(peaks[tenth], sample)


def measure_disk_mb(directory: Path) -> float:
    """Return the size of all files of a store, including its write-ahead logs."""
    size = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):  # Compaction deleted it.
                size += Path(parent, name).stat().st_size
    return round(size / MB, 2)


def sample_run(
    result: Result,
    process: ContestantProcess,
    offsets: CommittedOffsets,
    store: Path,
    ids: int,
    limit_s: float,
) -> None:
    """Sample a contestant until it has committed ``ids`` records or its time is over."""
    tree, deadline = ProcessTree(process.pid), time.monotonic() + limit_s
    first: tuple[int, float, float] | None = None
    while True:
        done, now_s, cpu_s = offsets.done(), time.monotonic(), tree.cpu_s()
        if not process.alive() or (now_s > deadline and not done):
            raise RunFailed(f"{result.name} committed {done} ids; its log: {process.log_tail()}")
        if done:
            first = first or (done, now_s, cpu_s)
            tenth = min(TENTHS - 1, done * TENTHS // ids)
            result.add_sample(tenth, tree.rss_mb(), measure_disk_mb(store))
        if first and (done >= ids or now_s > deadline):
            break
        time.sleep(LOOK_S)
    if done > first[0] and cpu_s > first[2]:
        result.per_wall_s = round((done - first[0]) / (now_s - first[1]))
        result.per_cpu_s = round((done - first[0]) / (cpu_s - first[2]))


def wait_for_deletions(client: Consumer, changelog: str) -> None:
    """Wait until a changelog stops growing. Deletions may lag behind the input."""
    partitions = partitions_of(client, changelog)
    for _ in range(QUIET_ATTEMPTS):
        before = ends_of(client, partitions)
        time.sleep(QUIET_S)
        if ends_of(client, partitions) == before:
            return
    raise RunFailed(f"{changelog} still grows {QUIET_ATTEMPTS * QUIET_S:.0f} s after the input")


def build_process(
    name: str, group: str, bootstrap: str, directory: Path, options: argparse.Namespace
) -> ContestantProcess:
    """Return a contestant's process, which starts in ``with``."""
    if name == "quix":
        program = [str(quix.prepare()), str(PEERS / "quix_ttl_program.py")]
        arguments = [bootstrap, SOURCE, group, str(options.commit_ms), str(options.keep)]
        return ContestantProcess([*program, *arguments], {}, directory)
    environ = {
        "PYTHONPATH": os.pathsep.join(filter(None, [str(TESTS), os.environ.get("PYTHONPATH")])),
        "BENCH_GROUP": group,
        "BENCH_BROKER": f"onceflow://{bootstrap}",
        "BENCH_IN": SOURCE,
        "BENCH_TTL_MS": str(options.keep if name == "ttl" else 0),
        "ONCEFLOW_COMMIT_INTERVAL_MS": str(options.commit_ms),
        # An idle partition's watermark follows the clock, which would expire further entries.
        "ONCEFLOW_IDLE_AFTER_MS": "3600000",
    }
    python = [sys.executable]
    if options.profile:
        python += ["-m", "cProfile", "-o", str(options.profile.resolve() / f"{name}.prof")]
    command = str(Path(sys.executable).with_name("onceflow"))
    worker = [command, "worker", "bench.apps.expiring:app", "--log-level", "warning"]
    return ContestantProcess([*python, *worker], environ, directory)


def run_contestant(
    name: str, bootstrap: str, partitions: Sequence[Sequence[int]], options: argparse.Namespace
) -> Result:
    """Run a contestant, and compare its changelog with the input that it committed."""
    group, result = f"bench-{name}", Result(name, round(os.getloadavg()[0], 1))
    ids = min(options.ids, options.quix_ids or options.ids) if name == "quix" else options.ids
    with (
        tempfile.TemporaryDirectory(dir=CACHE, prefix="ttl-") as directory,
        closing(CommittedOffsets(bootstrap, group, SOURCE)) as offsets,
    ):
        store = Path(directory, "state")
        with build_process(name, group, bootstrap, Path(directory), options) as process:
            print(f"{name}: pid {process.pid}", file=sys.stderr, flush=True)
            sample_run(result, process, offsets, store, ids, options.limit_s)
            topics = offsets.client.list_topics(timeout=10).topics
            (changelog,) = (each for each in topics if group in each and "changelog" in each)
            if offsets.done() == options.ids:
                wait_for_deletions(offsets.client, changelog)
        result.stopped_disk_mb = measure_disk_mb(store)
        committed = offsets.by_partition()
    chunks = read_columns(bootstrap, changelog, bound_s=60 + options.ids / VERIFIED_PER_S)
    found = (ttl.QUIX_FORMAT if name == "quix" else ttl.ONCEFLOW_FORMAT).replay(chunks, options.ids)
    expected = ttl.expected_state(partitions, committed, None if name == "plain" else options.keep)
    result.ids, result.live = sum(committed.values()), len(found) - found.count(ttl.ABSENT)
    result.wrong = ttl.count_wrong(expected, found)
    if result.wrong:
        result.per_cpu_s = result.per_wall_s = None
    drop_topics(bootstrap, changelog)
    return result


def judge(results: dict[str, Result], ids: int, keep: int) -> list[tuple[str, bool | None]]:
    """Return each check and whether it holds. None means that this run cannot tell."""
    checks: list[tuple[str, bool | None]] = [
        (f"{each.name}: {each.live:,} live ids, {each.wrong:,} wrong", not each.wrong)
        for each in results.values()
    ]
    plain, expiring = results.get("plain"), results.get("ttl")
    if expiring is None:
        return checks
    if plain and plain.per_cpu_s and expiring.per_cpu_s:
        ratio = expiring.per_cpu_s / plain.per_cpu_s
        text = f"ttl / plain: {ratio:.2f} per CPU-second, at least {ttl.MIN_THROUGHPUT_RATIO}"
        is_complete = plain.ids == expiring.ids == ids
        checks.append((text, ratio >= ttl.MIN_THROUGHPUT_RATIO if is_complete else None))
    is_judged = expiring.ids == ids and ttl.is_growth_judged(ids, keep)
    for title, peaks in (("RSS", expiring.rss_mb), ("disk", expiring.disk_mb)):
        if len(peaks) == TENTHS:
            growth = ttl.growth(peaks)
            text = f"ttl: {title}, second half / first half: {growth:.2f}, at most {ttl.MAX_GROWTH}"
            checks.append((text, growth <= ttl.MAX_GROWTH if is_judged else None))
    return checks


def print_result(result: Result, ids: int) -> None:
    """Print a contestant's rate and its peaks in each tenth."""
    rate = f"{result.per_cpu_s:,} ids per CPU-second" if result.per_cpu_s else "no rate"
    print(f"\n{result.name}: {rate}, on {result.ids:,} of {ids:,} ids")
    for title, peaks in (("RSS MB", result.rss_mb), ("disk MB", result.disk_mb)):
        print(f"  {title:8}" + "".join(f"{peak:8.1f}" for peak in peaks))


def parse_options() -> argparse.Namespace:
    """Parse and validate the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ids", type=int, default=20_000_000, help="unique ids in the input")
    parser.add_argument("--keep", type=int, help="ids that the TTL keeps (default: a twentieth)")
    parser.add_argument("--only", default=",".join(CONTESTANTS), help="contestants, in order")
    parser.add_argument("--limit-s", type=float, default=1_800, help="time limit per contestant")
    parser.add_argument("--quix-ids", type=int, help="stop Quix Streams after this many ids")
    parser.add_argument("--commit-ms", type=int, default=COMMIT_MS, help="commit interval")
    parser.add_argument("--profile", type=Path, help="directory for cProfile files of our workers")
    options = parser.parse_args()
    options.only = [*dict.fromkeys(options.only.split(","))]
    if not set(options.only) <= set(CONTESTANTS):
        parser.error(f"--only accepts {', '.join(CONTESTANTS)}")
    if options.keep is None:
        options.keep = options.ids // 20
    if not 0 < options.keep <= options.ids:
        parser.error("--keep must be between 1 and --ids")
    return options


def main() -> int:
    """Write the input, run the contestants, and return the exit code."""
    options, results = parse_options(), dict[str, Result]()
    failures: list[tuple[str, bool | None]] = []
    for directory in filter(None, [CACHE, options.profile]):
        directory.mkdir(parents=True, exist_ok=True)
    with LocalKafka(heap_mb=HEAP_MB) as kafka:
        ttl.fill_ids(kafka.bootstrap, SOURCE, options.ids)
        partitions = ttl.numbers_by_partition(options.ids)
        for name in options.only:
            try:
                results[name] = run_contestant(name, kafka.bootstrap, partitions, options)
            except NotRun as error:
                print(f"{name}: not run: {error}", flush=True)
            except RunFailed as error:
                failures.append((str(error), False))
            else:
                line = {"bench": "ttl", "keep": options.keep, **asdict(results[name])}
                print(json.dumps(line), flush=True)
    for result in results.values():
        print_result(result, options.ids)
    checks = judge(results, options.ids, options.keep) + failures
    verdicts = {True: "ok", False: "FAILED", None: "not judged"}
    print("", *(f"{verdicts[holds]:12}{text}" for text, holds in checks), sep="\n")
    return int(any(holds is False for _, holds in checks))


if __name__ == "__main__":
    sys.exit(main())
