"""The operations, as an operator performs them who follows the manual and the commands' output."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from onceflow.environment import env
from simulation.operations.design import Step
from simulation.operations.installation import OUTPUT_PARTITIONS, Installation, Version
from simulation.operations.ledger import ACCOUNTS, Books, require
from simulation.operations.terminal import REFUSAL_CODES, Result
from simulation.operations.wallet import INPUT, OUTPUT, TABLE

_ATTEMPTS_MAX = 6
_SETTLE_S = 1

FINAL_REFUSALS = (
    "use a savepoint from after",
    "use a later savepoint",
    "A later savepoint includes them",
    "restore a savepoint instead",
)
"""Advice which means that the operation cannot be done."""

_ACCEPTABLE = ("repeated_rows", "superseded", "reordered_input", "lost_input")
"""The consumers of the sinks discard repeated rows, and a sum does not depend on order.

No input expires for this operator, so only imported corrections can be lost.
"""


class Savepoint(NamedTuple):
    location: Path
    books: Books


class Operator:
    """Performs the steps of a design. The seed decides wherever the manual leaves a choice."""

    def __init__(self, installation: Installation) -> None:
        self._site, self._ledger = installation, installation.ledger
        self._scheduler = installation.simulation.scheduler
        self._random = self._scheduler.get_random("operator")
        self._savepoints: dict[int | None, Savepoint] = {}
        self._newest_format = 0
        self._newest_version = 1
        self._skipped_copies = ""

    def perform_all(self) -> None:
        site, steps = self._site, self._site.design.steps
        procedures: dict[str, Callable[[Step], object]] = {
            "deployment": lambda _: self._deploy_fix(),
            "rescale": lambda _: self._rescale(),
            "restore": lambda step: self._restore(self._savepoints.get(step.saved_at)),
            "replay": lambda _: self._replay(is_fixed=self._chance(0.8)),
            "reset": lambda _: self._reset(),
            "import": lambda _: self._import(),
            "cutover": lambda _: self._cut_over(),
            "rollback": lambda _: self._roll_back(),
        }
        self._ledger.pay(len(ACCOUNTS))
        site.settle()
        for index, step in enumerate(steps):
            self._scheduler.trace("step", index, step.operation)
            if any(each.saved_at == index for each in steps):
                # A savepoint waits for the outbox, and the operator would then end all outages.
                is_outbox_down = step.is_outbox_down and self._chance(0.2)
                self._cause_trouble(replace(step, is_outbox_down=is_outbox_down))
                self._save(index)
            self._cause_trouble(step)
            procedures[step.operation](step)
            if not site.active.is_running and self._chance(0.7):  # The fix ships with this start.
                site.active.code = replace(site.active.code, newest_format=self._newest_format)
            site.start()
            if not step.is_trouble_kept:
                site.settle()
            self._ledger.check_new_entries()
            self._ledger.check_rows(is_complete=False)
        self._close_books()

    def _chance(self, share: float) -> bool:
        return self._random.random() < share

    def _cause_trouble(self, step: Step) -> None:
        site, ledger, surroundings = self._site, self._ledger, self._site.surroundings
        if step.is_outbox_down and site.design.has_outbox:
            surroundings.databases["outbox"].is_locked = True
        ledger.pay(3)
        if step.has_bad_payments:
            self._newest_format += 1
            ledger.pay(3, self._newest_format)
        if step.is_service_down:
            surroundings.blocked_from = min(surroundings.blocked_from, len(ledger.payments))
            ledger.pay(4)
        site.simulation.sleep(self._random.choice((0.05, 0.3, 0.3, 0.6)))

    def _close_books(self) -> None:
        """Replay all dead letters. Then the table and each state store must have all payments."""
        self._scheduler.trace("step", "closing")
        site, ledger = self._site, self._ledger
        site.settle()
        if ledger.find_unbooked():
            self._replay(is_fixed=True, name="last replay")
        ledger.pay(len(ACCOUNTS))
        site.settle()
        unbooked = [ledger.payments[each] for each in sorted(ledger.find_unbooked())]
        require(not unbooked, "dead letter lost", unbooked)
        ledger.check_table(f"{site.active.code.app_id}-{TABLE}-changelog")

    def _count(self, name: str, outcome: str) -> None:
        self._scheduler.count_path(f"operation.{name}.{outcome}")

    def _count_attempt(self, name: str) -> None:
        """Count an operation, and what is really waiting at its first command."""
        ledger = self._ledger
        self._count(name, "tried")
        for kind, waiting in (
            ("dead letters", ledger.find_dead_lettered()),
            ("pending records", ledger.find_pending()),
            ("outbox rows", ledger.count_undelivered("outbox")),
        ):
            if waiting:
                self._count(name, kind)

    def _execute(
        self,
        name: str,
        line: str,
        version: Version | None = None,
        *,
        needs_stop: bool = False,
        prepare: Callable[[], None] = lambda: None,
    ) -> Result | None:
        """Run a command, and follow the advice of its refusals. Return None to give up."""
        site, followed = self._site, set[str]()
        if needs_stop and not self._chance(0.1):  # Otherwise the operator forgets it.
            site.stop()
        self._count_attempt(name)
        if "--execute" in line and self._chance(0.3):
            prepare()
            line = _accept_harms(line, site.run(line.replace(" --execute", ""), version))
        for attempt in range(_ATTEMPTS_MAX):
            prepare()
            was_running = site.active.is_running
            result = site.run(line, version)
            if not result.code:
                require(not (needs_stop and was_running), "not refused beside workers", line)
                self._count(name, "done")
                return result
            if not attempt:
                self._count(name, "refused" if result.code in REFUSAL_CODES else "timed out")
            if self._is_final(result.error):
                self._count(name, "given up")
                return None
            if not (needs_stop and was_running):
                line = self._follow_advice(line, result, followed)
            if needs_stop:
                site.stop()
        return require(False, "the advice does not end", line, result.messages)

    def _is_final(self, error: str) -> bool:
        site = self._site
        # A version does not know the counts from before the rescale of its predecessor.
        has_unknown_count = site.active.code.version > 1 and (
            site.active.code.partitions > site.design.partitions
        )
        return any(each in error for each in FINAL_REFUSALS) or (
            has_unknown_count and "is not in the partition that murmur2 selects" in error
        )

    def _follow_advice(self, line: str, result: Result, followed: set[str]) -> str:
        """Remove one cause of a failed command, and return the command to run next."""
        site, error = self._site, result.error
        if (accepting := _accept_harms(line, result)) != line:
            return accepting
        if "that its state lacks" in error and "repair" not in followed:
            followed.add("repair")
            self._repair_standby()
        elif "upgrade finish" in error and site.other and "upgrade finish" not in line:
            self._finish_upgrade()
        elif "dlq replay" in error and "--sent-back-skipped" not in error and "dlq" not in followed:
            followed.add("dlq")
            self._replay(is_fixed=True, name="advised replay")
            site.settle()
        elif "--sent-back-skipped" in error and "--sent-back-skipped" not in line:
            self._skipped_copies = _read_copies_to_skip(error)
            return f"{line} --sent-back-skipped"
        else:
            cause = re.sub(r"\d+", "N", error)[:70]
            require("waited" not in followed, f"refused without a remedy: {cause}", line, error)
            followed.add("waited")
            site.settle()
        return line

    def _repair_standby(self) -> None:
        site, standby = self._site, self._site.other
        site.stop(*standby.workers)
        standby.code = replace(standby.code, newest_format=self._newest_format)
        site.start(*standby.workers)
        self._execute("repair", "dlq replay MODULE:APP --all --execute", standby)

    def _deploy(self, **changes) -> None:
        """Change the code of the active version, by a rolling restart or by a stop and a start."""
        site, version = self._site, self._site.active
        version.code = replace(version.code, **changes)
        if self._chance(0.5):
            site.stop(*version.workers)
            site.start()
            return
        for each in version.workers:
            site.stop(each)
            site.start(each)

    def _deploy_fix(self) -> None:
        self._count_attempt("deployment")
        self._deploy(newest_format=self._newest_format)
        self._count("deployment", "done")

    def _replay(self, *, is_fixed: bool, name: str = "replay") -> None:
        """Replay all dead letters. Without the fix, they become dead letters again."""
        site = self._site
        if is_fixed and site.active.code.newest_format < self._newest_format:
            self._deploy(newest_format=self._newest_format)
        line = "dlq replay MODULE:APP --all --execute"
        if name == "replay" or self._has_dead_letters(site.active):
            self._execute(name, line)
        if site.other and self._has_dead_letters(site.other):
            self._execute(f"{name} --of", f"{line} --of {site.other.code.app_id}")

    def _has_dead_letters(self, version: Version) -> bool:
        return bool(self._site.kafka.records(f"{version.code.app_id}-dead-letter"))

    def _draw_partition_count(self) -> int:
        before = self._site.kafka.topics()[INPUT]
        return before * 2 if before < 3 and self._chance(0.6) else before + 1

    def _rescale(self) -> None:
        site = self._site
        count = self._draw_partition_count()
        is_live = self._chance(0.5)
        options = f"--settle {_SETTLE_S}" if is_live else "--producers-stopped"
        # The table has too few entries for the command to verify their keys.
        line = f"rescale MODULE:APP {INPUT}={count} {options} --record-key {TABLE}=same --execute"
        result = self._execute("rescale", line, needs_stop=True)
        if result is None:
            return
        for _ in range(_ATTEMPTS_MAX):
            if result.document["stage"] == "done":
                site.active.code = replace(site.active.code, partitions=count)
                return
            site.start()
            self._ledger.pay(3 if is_live else 0)
            site.simulation.sleep(_SETTLE_S)
            site.is_settling = True
            result = self._execute("rescale, next run", line, needs_stop=True)
            site.is_settling = False
        require(False, "the rescale does not end", line)

    def _save(self, index: int) -> None:
        site = self._site
        location = site.simulation.directory / f"savepoint-{index}"
        if self._chance(0.2):
            site.stop()
        if self._execute("savepoint", f"savepoint create MODULE:APP {location} --timeout 1"):
            self._savepoints[index] = Savepoint(location, self._ledger.books)
        site.start()

    def _restore(self, savepoint: Savepoint | None) -> None:
        if savepoint is None:
            return
        line = f"savepoint restore MODULE:APP {savepoint.location} --execute"
        if result := self._execute("restore", line, needs_stop=True):
            repeated = [
                (each["partition"], range(each["start"], each["end"]))
                for each in result.document["discard"]
                if each["topic"] == OUTPUT
            ]
            self._reprocess(result, savepoint.books, repeated)

    def _format_reset(self) -> str:
        return "--keep-tables --to kept" if self._chance(0.25) else ""

    def _reset(self) -> None:
        options = self._format_reset()
        result = self._execute("reset", f"reset MODULE:APP {options} --execute", needs_stop=True)
        if result and "--keep-tables" not in options:
            repeated = [(each, range(self._find_end(each))) for each in range(OUTPUT_PARTITIONS)]
            self._reprocess(result, Books(), repeated)

    def _find_end(self, partition: int) -> int:
        records = self._site.kafka.records(OUTPUT)
        return max((each.offset + 1 for each in records if each.partition == partition), default=0)

    def _reprocess(self, result: Result, books: Books, repeated: list[tuple[int, range]]) -> None:
        """Tell the consumers what a command repeats, and skip replayed copies if it asks."""
        site, again = self._site, result.document["again"]
        self._ledger.rewind(books, repeated if OUTPUT in again["topics"] else [], again["sinks"])
        if "--sent-back-skipped" in result.line:
            site.active.code = replace(site.active.code, skipped_copies=self._skipped_copies)
            site.settle()
            self._deploy(skipped_copies="")

    def _format_import(self) -> str:
        return "--partitioner murmur2 --to kept"

    def _import(self) -> None:
        """Correct some balances, from an export of the entries that consumers have read."""
        site, ledger = self._site, self._ledger
        path = site.simulation.directory / "export.csv"
        existing = self._random.choice(("merge", "replace"))
        every = sorted({each["account"] for each in ledger.payments})
        accounts = every if existing == "replace" else self._random.sample(ACCOUNTS, 5)
        amounts = {each: self._random.randrange(1, 1000) for each in accounts}

        def export() -> None:
            ledger.check_new_entries()
            rows = [f"{each},{ledger.balances[each] + cents}" for each, cents in amounts.items()]
            path.write_text("\n".join(["account,cents", *rows]))
            os.utime(path, (env.time(), env.time()))

        line = f"state import MODULE:APP {TABLE} {path} --key account --existing {existing}"
        line += f" {self._format_import()} --execute"
        if self._execute("import", line, needs_stop=True, prepare=export):
            ledger.correct(amounts)

    def _cut_over(self) -> None:
        site = self._site
        if site.other and site.other.code.version < site.active.code.version:
            self._finish_upgrade()
            if site.other:
                return
        if not site.other:
            self._newest_version += 1
            code = site.active.code
            code = replace(code, version=self._newest_version, upgrade_from=code.app_id)
            if self._chance(0.8):
                code = replace(code, newest_format=self._newest_format)
            site.other = site.add_version(code)
        self._switch("cutover", site.other)

    def _roll_back(self) -> None:
        if self._site.other is None:  # The advice of another command was to finish the upgrade.
            self._cut_over()
        site = self._site
        if site.other.code.version < site.active.code.version:
            self._switch("rollback", site.active)

    def _switch(self, name: str, newer: Version) -> None:
        """Exchange the roles of the two versions."""
        site = self._site
        site.start(*site.active.workers, *site.other.workers)
        # A cutover waits 30 s for a sink or a pending record, which is slow to simulate.
        if not self._chance(0.03):
            self._scheduler.call_later(self._random.uniform(0, 2), site.surroundings.end_outages)
        if self._execute(name, f"upgrade {name} MODULE:APP --wait 20 --execute", newer):
            site.active, site.other = site.other, site.active
        if not self._chance(0.1):
            site.stop(*site.other.workers)

    def _finish_upgrade(self) -> None:
        site = self._site
        site.stop(*site.other.workers)
        if self._execute("finish", "upgrade finish MODULE:APP --execute"):
            site.other = None


def _accept_harms(line: str, result: Result) -> str:
    """Add the flags that a command has named, for the harms that do not matter to the wallet."""
    flags = [f"--accept {each}" for each in _ACCEPTABLE]
    printed = result.messages + str(result.document)
    return " ".join([line, *(each for each in flags if each in printed and each not in line)])


def _read_copies_to_skip(error: str) -> str:
    """Return a pattern for the headers that a refusal names, or for all if it names none."""
    ranges = re.findall(r"(\S+)/N for N from (\d+) to (\d+)", error)
    tags = [f"{queue}/{n}" for queue, a, b in ranges for n in range(int(a), int(b) + 1)]
    return "|".join(tags) or ".*"
