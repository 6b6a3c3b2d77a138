"""The application, record types, input topics and batch conversions that all queries share."""

# pyarrow has no type annotations.
# pyright: reportMissingTypeStubs=false, reportUnknownArgumentType=false
# pyright: reportUnknownMemberType=false, reportUnknownVariableType=false

from __future__ import annotations

import os
from collections.abc import Iterable

import faust
import orjson
import polars as pl
import pyarrow as pa

import onceflow

app = onceflow.App(
    os.environ.get("NEXMARK_APP", "nexmark"),
    broker=os.environ.get("NEXMARK_BROKER", "onceflow://localhost:9092"),
    topic_partitions=4,
    strict=True,
)


class Person(faust.Record, include_metadata=False):
    """A user who has registered."""

    id: int
    name: str
    email_address: str
    credit_card: str
    city: str
    state: str
    date_time: int
    """Event time in milliseconds since 1970. In all three topics it is also the Kafka timestamp."""
    extra: str


class Auction(faust.Record, include_metadata=False):
    """An item that a person offers for sale."""

    id: int
    item_name: str
    description: str
    initial_bid: int
    reserve: int
    date_time: int
    expires: int
    """The end of the auction in milliseconds since 1970. Later bids are not valid."""
    seller: int
    category: int
    extra: str


class Bid(faust.Record, include_metadata=False):
    """A bid on an auction."""

    auction: int
    bidder: int
    price: int
    """In cents."""
    channel: str
    """The site that referred the bidder."""
    url: str
    date_time: int
    extra: str


bids = app.topic(os.environ.get("NEXMARK_BIDS", "nexmark-bid"), key_type=bytes, value_type=Bid)
"""Keyed by auction, so that all bids on an auction are in one partition."""

people = app.topic(
    os.environ.get("NEXMARK_PEOPLE", "nexmark-person"), key_type=bytes, value_type=Person
)
auctions = app.topic(
    os.environ.get("NEXMARK_AUCTIONS", "nexmark-auction"), key_type=bytes, value_type=Auction
)
"""People and auctions are keyed by their ids."""

Sides = tuple[onceflow.RecordBatch, onceflow.RecordBatch]
"""The left and right records of a batch of join results."""

DAY_S = 86_400
"""The join interval: related events are at most one day apart."""

TEXTS = {"channel", "url", "extra", "name", "city", "state"}
DAY = pl.from_epoch("date_time", "ms").dt.strftime("%Y-%m-%d").alias("day")
PRICE = pl.col("price")
RANK = (1 + (PRICE >= 10_000).cast(int) + (PRICE >= 1_000_000).cast(int)).alias("rank")
"""The price band of a bid: 1 below 10,000, 2 below 1,000,000, and 3 otherwise."""

NOBODY = {
    f"{rank}_{what}": 0
    for what in ("bids", "bidders", "auctions")
    for rank in ("total", "rank1", "rank2", "rank3")
}
"""The initial counts, in total and per price band."""


def frame_of(batch: onceflow.RecordBatch, *fields: str) -> pl.DataFrame:
    """Decode the given fields of a batch into a data frame, and skip all other fields."""
    types = {name: pa.string() if name in TEXTS else pa.int64() for name in fields}
    return pl.DataFrame(batch.to_arrow(pa.schema(types)).select(fields))


def pairs_of(sides: Sides, left: str, right: str) -> pl.DataFrame:
    """Decode the given fields of both sides of a join. ``row`` is the index of the pair."""
    frames = [
        frame_of(side, *fields.split()) for side, fields in zip(sides, (left, right), strict=True)
    ]
    return pl.concat(frames, how="horizontal").with_row_index("row")


def described(sides: Sides, rows: Iterable[int]) -> list[dict[str, object]]:
    """Return all fields of the given pairs. If both sides have a field, the bid's value is used."""
    auctions, bids = sides
    found: list[dict[str, object]] = []
    for row in rows:
        auction, bid = [orjson.loads(side.values[row] or b"") for side in (auctions, bids)]
        more = {"opened": auction["date_time"], "auction_extra": auction["extra"]}
        found.append({**auction, **more, **bid})
    return found


def lines_of(frame: pl.DataFrame) -> list[bytes]:
    """Serialize each row of a data frame as a JSON object, in one vectorized call."""
    return frame.to_struct().struct.json_encode().cast(pl.Binary).to_list()
