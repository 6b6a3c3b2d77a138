"""The value of an order, as a class of each library."""

from dataclasses import dataclass

import faust
import pydantic


@dataclass
class Item:
    id: int
    cents: int
    customer: str


class ItemRecord(faust.Record, include_metadata=False):
    id: int
    cents: int
    customer: str


class ItemModel(pydantic.BaseModel):
    id: int
    cents: int
    customer: str
