"""Rejects the joins of streams, which Faust declares but does not implement; see `App.join`."""

from __future__ import annotations

from typing import Any

import faust
from faust.types import StreamT

from onceflow.engine.api_types import V_co
from onceflow.errors import ConfigError
from onceflow.public_names import get_public_name


class UnsupportedJoinsMixin(faust.Stream[V_co]):
    """The join methods of Faust's stream."""

    def _join(self, join_strategy: Any) -> StreamT:
        raise self._unsupported_join_error(get_public_name(type(join_strategy)))

    def combine(self, *nodes: Any, **options: Any) -> StreamT:
        """Not supported. Use `App.join` instead.

        The operator `&` and the join methods of streams are not supported either.

        Args:
            *nodes: Ignored.
            **options: Ignored.

        Raises:
            ConfigError: Always.
        """
        del nodes, options
        raise self._unsupported_join_error("combine")

    def _unsupported_join_error(self, operation: str) -> ConfigError:
        return ConfigError(
            f"{operation} on {self} is not supported: Faust does not implement it, and a "
            "stream-stream join needs a time interval. No records were processed. For a "
            "stream-stream join, call app.join(orders, payments, within=(0, 900)) on the topics "
            "and read the result with an agent. To join the latest values of two topics, "
            "materialize them with table.follow() and use a table-table join: "
            "orders.join(customers). To look up the latest value of a key, keep it in a Table or "
            "GlobalTable. See 'onceflow docs joins'."
        )
