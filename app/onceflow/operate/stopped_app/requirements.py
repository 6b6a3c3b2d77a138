"""The table of what each command does if the application is not stopped.

A command only warns of a condition that delays it or the workers, and that harms no result.

A command with several transactions then keeps workers out with `lock_out_workers`. ``state set``
and ``state repair`` check again before they change a changelog instead, because a killed run of
theirs must not leave a guard.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from onceflow.errors import ConfigError, DataAtRisk, OnceflowError


class Condition(Enum):
    """A reason why an application does not count as stopped."""

    RUNNING_WORKER = auto()
    OPEN_TRANSACTION = auto()
    SINK_IN_DOUBT = auto()
    UNFINISHED_COMMAND = auto()


@dataclass(frozen=True, slots=True)
class Refuse:
    """The command changes nothing, and exits with the code of ``error``."""

    error: type[OnceflowError] = DataAtRisk


@dataclass(frozen=True, slots=True)
class Warn:
    """The command continues, and tells the user the ``consequence``."""

    consequence: str


@dataclass(frozen=True, slots=True)
class Ignore:
    """The condition does not matter to the command, for this ``reason``."""

    reason: str


@dataclass(frozen=True, slots=True)
class Requirements:
    """One row of the table. ``refusal`` is the message of `StoppedApp.require`."""

    cells: Mapping[Condition, Refuse | Warn | Ignore]
    refusal: str = "The state of {app_id} cannot be changed now: {reasons}. Nothing was changed."


_REFUSE_ALL: Final = dict.fromkeys(Condition, Refuse())

REQUIREMENTS: Final[Mapping[str, Requirements]] = {
    # These four add the reasons to the refusals of their plan, which a dry run shows.
    "reset": Requirements(_REFUSE_ALL),
    "savepoint restore": Requirements(_REFUSE_ALL),
    "state import": Requirements(_REFUSE_ALL),
    "rescale": Requirements(_REFUSE_ALL),
    "state set": Requirements(_REFUSE_ALL),
    "state repair": Requirements(
        {
            Condition.RUNNING_WORKER: Refuse(),
            Condition.OPEN_TRANSACTION: Ignore("Fencing the last owners aborts it."),
            Condition.SINK_IN_DOUBT: Ignore(
                "Workers resolve it, and may need the repair to start."
            ),
            Condition.UNFINISHED_COMMAND: Refuse(),
        },
        "The changelogs of {app_id} cannot be repaired now: {reasons}. No changelog was changed.",
    ),
    "outbox resume": Requirements(
        {
            Condition.RUNNING_WORKER: Refuse(),
            Condition.OPEN_TRANSACTION: Ignore("Only committed messages are delivered."),
            Condition.SINK_IN_DOUBT: Ignore("An outbox has no prepared transactions."),
            Condition.UNFINISHED_COMMAND: Warn("Until then, no worker starts to deliver rows."),
        },
        "The outbox of {app_id} cannot be resumed now: {reasons}. Nothing was changed.",
    ),
    "handback": Requirements(
        {
            Condition.RUNNING_WORKER: Refuse(ConfigError),
            Condition.OPEN_TRANSACTION: Warn("This command waits for it."),
            Condition.SINK_IN_DOUBT: Refuse(ConfigError),
            Condition.UNFINISHED_COMMAND: Refuse(),
        },
        "{app_id} cannot be handed back to Faust yet: {reasons}. Nothing was changed.",
    ),
    # The row applies to each version that the plan removes.
    "upgrade finish": Requirements(
        {
            Condition.RUNNING_WORKER: Refuse(),
            Condition.OPEN_TRANSACTION: Ignore("Fencing the version's workers aborts it."),
            Condition.SINK_IN_DOUBT: Refuse(),
            Condition.UNFINISHED_COMMAND: Ignore("The version's offsets and state are deleted."),
        }
    ),
}
