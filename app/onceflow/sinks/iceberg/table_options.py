"""The arguments with which an Iceberg sink creates and extends its table."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from onceflow.errors import ConfigError


@dataclass(frozen=True)
class TableOptions:
    """Raises `ConfigError` for those mistakes that can be found without importing pyiceberg."""

    create_table: object
    partition_by: Sequence[str]
    properties: Mapping[str, object]
    unknown_fields: str
    max_columns: int

    def __post_init__(self) -> None:
        given = cast("Any", self)
        is_list = isinstance(given.partition_by, list | tuple)
        rules = {
            "Set unknown_fields to 'reject', 'ignore' or 'add'": (
                self.unknown_fields in ("reject", "ignore", "add")
            ),
            "Set max_columns to a positive integer": (
                type(self.max_columns) is int and self.max_columns > 0
            ),
            "Pass partition_by a list such as ['country', 'day(at)']": (
                is_list and all(isinstance(each, str) for each in given.partition_by)
            ),
            "Pass table_properties a dict": isinstance(given.properties, Mapping),
            "Add create_table, or remove partition_by and table_properties": (
                self.create_table is not None or not (self.partition_by or self.properties)
            ),
        }
        for advice, holds in rules.items():
            if not holds:
                raise ConfigError(
                    "The Iceberg sink has an invalid argument. No records were processed. "
                    f"{advice}."
                )
