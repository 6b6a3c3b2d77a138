"""Draws the application and the sequence of operations of a seed."""

from __future__ import annotations

from dataclasses import dataclass, fields
from random import Random

OPERATIONS = (
    "deployment",
    "rescale",
    "restore",
    "replay",
    "reset",
    "import",
    "cutover",
    "rollback",
)

FIRST_SEED_WITH_REBUILDS = 12_400_000
"""Earlier seeds keep their designs, because tests name some of them."""


@dataclass(frozen=True)
class Step:
    """An operation, and the trouble that begins just before it.

    Attributes:
        has_bad_payments: Whether payments arrive in a format that the code cannot read yet.
        is_service_down: Whether new payments wait for an external service.
        is_outbox_down: Whether the database of the outbox sink accepts no rows.
        is_trouble_kept: Whether the two outages last until the next operation.
        saved_at: For a restore, the index of the step before which its savepoint is created.
    """

    operation: str
    has_bad_payments: bool = False
    is_service_down: bool = False
    is_outbox_down: bool = False
    is_trouble_kept: bool = False
    saved_at: int | None = None


@dataclass(frozen=True)
class Design:
    """A wallet application, and what its operator does to it.

    Attributes:
        has_rebuilds: Whether a new version computes its table from the input.
    """

    steps: tuple[Step, ...]
    has_key_order: bool = False
    has_group_by: bool = False
    has_outbox: bool = False
    has_two_phase: bool = False
    is_strict: bool = False
    workers: int = 1
    partitions: int = 2
    has_rebuilds: bool = False

    def describe(self) -> str:
        return "\n".join([_list_fields(self), *(f"  {_list_fields(e)}" for e in self.steps)])


def _list_fields(value: Design | Step) -> str:
    pairs = [(e.name, getattr(value, e.name)) for e in fields(value) if e.name != "steps"]
    shown = [(name, each) for name, each in pairs if each is not None and each is not False]
    return ", ".join(name if each is True else f"{name}={each}" for name, each in shown)


def draw_design(seed: int) -> Design:
    random = Random(f"operations {seed}")
    steps: list[Step] = []
    can_roll_back = False
    for index in range(random.choice((3, 3, 3, 4, 4, 5))):
        # A rollback needs a cutover before it, so it gets more weight where it is possible.
        operation = random.choices(OPERATIONS, [3, 3, 3, 4, 3, 3, 2, 12 * can_roll_back])[0]
        can_roll_back = operation == "cutover" or (
            can_roll_back and operation in ("deployment", "replay", "import")
        )
        troubles = [random.random() < share for share in (0.5, 0.4, 0.4, 0.5)]
        saved_at = random.randint(max(0, index - 2), index) if operation == "restore" else None
        steps.append(Step(operation, *troubles, saved_at))
    features = [random.random() < share for share in (0.5, 0.4, 0.6, 0.4, 0.5)]
    workers = 2 if random.random() < 0.2 else 1
    partitions = max(workers, random.choice((1, 1, 2)))
    # The input alone explains neither imported balances nor the places of rescaled keys.
    can_rebuild = {"import", "rescale"}.isdisjoint(each.operation for each in steps)
    has_rebuilds = seed >= FIRST_SEED_WITH_REBUILDS and can_rebuild and random.random() < 0.5
    return Design(tuple(steps), *features, workers, partitions, has_rebuilds)
