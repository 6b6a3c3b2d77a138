"""Makes reads of a simulated worker's state stores fail, as a damaged block does.

The errors arise below onceflow's own code, and have the form of rocksdict's.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from onceflow.environment import LocalDatabase
from onceflow.simulation.simulation import Simulation
from onceflow.simulation.worker import SimulatedWorker
from onceflow.state.rocksdb_database import RocksDatabase

_READS: Final = frozenset({"get", "items", "keys", "iter"})


class StoreDamage:
    """Damages the store that a worker reads after ``good_reads`` successful reads.

    All further reads of that store fail with RocksDB's ``status``, until the store is closed.
    Reads during which ``is_counted`` returns False succeed until then, and do not count.
    """

    def __init__(
        self,
        simulation: Simulation,
        worker: SimulatedWorker,
        good_reads: int = 0,
        status: str = "Corruption: simulated block checksum mismatch",
        is_counted: Callable[[], object] = lambda: True,
    ) -> None:
        self._simulation = simulation
        self._worker = worker
        self._good_reads = good_reads
        self._status = status
        self._is_counted = is_counted
        self._is_armed = False
        self._damaged: RocksDatabase | None = None

    def arm(self) -> None:
        """Start to count the reads, also of stores that the worker opens later."""
        self._is_armed = True
        environment = self._simulation.environment
        environment.on_database_opened.append(self._intercept_reads)
        for database in environment.databases:
            self._intercept_reads(database)

    def disarm(self) -> None:
        """Damage no store from now on. A store that is already damaged remains so."""
        self._is_armed = False
        self._simulation.environment.on_database_opened.remove(self._intercept_reads)

    def _intercept_reads(self, database: LocalDatabase) -> None:
        is_own = database.path.is_relative_to(self._worker.directory)
        if is_own and isinstance(database, RocksDatabase):
            check = partial(self._check_read, database)
            for table, family in database.families.items():
                database.families[table] = cast("Any", _InterceptedFamily(family, check))

    def _check_read(self, database: RocksDatabase) -> None:
        self._good_reads -= bool(self._is_counted())
        if self._is_armed and self._good_reads < 0:
            self._is_armed, self._damaged = False, database
            self._simulation.scheduler.count_path("store.read_failed")
        if database is self._damaged:
            raise Exception(self._status)  # noqa: TRY002 - rocksdict raises this class


class _InterceptedFamily:
    """A column family that calls a function before each read."""

    def __init__(self, family: object, before_read: Callable[[], None]) -> None:
        self._family = family
        self._before_read = before_read

    def __getattr__(self, name: str) -> object:
        if name in _READS:
            self._before_read()
        return getattr(self._family, name)
