"""What the queries read: an auction site. Each query is a module with its agents."""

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
)


class Person(faust.Record, include_metadata=False):
    """Somebody registers."""

    id: int
    name: str
    email_address: str
    credit_card: str
    city: str
    state: str
    date_time: int
    """In milliseconds since 1970, UTC. It is the record's timestamp as well, here and below."""
    extra: str


class Auction(faust.Record, include_metadata=False):
    """A person sells something."""

    id: int
    item_name: str
    description: str
    initial_bid: int
    reserve: int
    date_time: int
    expires: int
    """Bids count up to this time, which is in milliseconds as well."""
    seller: int
    category: int
    extra: str


class Bid(faust.Record, include_metadata=False):
    """Somebody offers a price for what an auction sells."""

    auction: int
    bidder: int
    price: int
    """In cents."""
    channel: str
    """Which site the bidder came from."""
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
"""Both are keyed by their ids."""

Sides = tuple[onceflow.RecordBatch, onceflow.RecordBatch]
"""Both records of the pairs of a join."""

DAY_S = 86_400
"""Further apart are no two events that belong together."""

TEXTS = {"channel", "url", "extra", "name", "city", "state"}
DAY = pl.from_epoch("date_time", "ms").dt.strftime("%Y-%m-%d").alias("day")
PRICE = pl.col("price")
RANK = (1 + (PRICE >= 10_000).cast(int) + (PRICE >= 1_000_000).cast(int)).alias("rank")
"""Which bids are counted apart: those below 10,000, below 1,000,000, and from there on."""

NOBODY = {
    f"{rank}_{what}": 0
    for what in ("bids", "bidders", "auctions")
    for rank in ("total", "rank1", "rank2", "rank3")
}
"""Counts before the first bid: in all, and by rank."""


def frame_of(batch: onceflow.RecordBatch, *fields: str) -> pl.DataFrame:
    """Decode some fields of a batch; those that nobody needs cost nothing."""
    types = {name: pa.string() if name in TEXTS else pa.int64() for name in fields}
    return pl.DataFrame(batch.to_arrow(pa.schema(types)).select(fields))


def pairs_of(sides: Sides, left: str, right: str) -> pl.DataFrame:
    """Decode some fields of both records of each pair of a join; ``row`` is its number."""
    frames = [
        frame_of(side, *fields.split()) for side, fields in zip(sides, (left, right), strict=True)
    ]
    return pl.concat(frames, how="horizontal").with_row_index("row")


def described(sides: Sides, rows: Iterable[int]) -> list[dict[str, object]]:
    """Return all that is known of some auctions and bids; what they call alike is the bid's."""
    auctions, bids = sides
    found: list[dict[str, object]] = []
    for row in rows:
        auction, bid = [orjson.loads(side.values[row] or b"") for side in (auctions, bids)]
        more = {"opened": auction["date_time"], "auction_extra": auction["extra"]}
        found.append({**auction, **more, **bid})
    return found


def lines_of(frame: pl.DataFrame) -> list[bytes]:
    """Encode each row as a JSON object, all at once."""
    return frame.to_struct().struct.json_encode().cast(pl.Binary).to_list()
