"""The orders application as one hand-written loop, which shows what the interpreter allows.

It uses transactions, a repartition topic, a changelog and RocksDB. It also keeps all state in
memory, never restores it, and relies on each input partition being in time order. It reads the
same environment variables as ``apps/orders.py``.
"""

from __future__ import annotations

import os
import time
from collections import OrderedDict, defaultdict, deque

import msgspec
from confluent_kafka import Consumer, Message, Producer
from rocksdict import Options, Rdict, WriteBatch

from bench.topics import make_topics

BROKER = os.environ["BENCH_BROKER"].removeprefix("onceflow://")
GROUP, INPUT = os.environ["BENCH_GROUP"], os.environ["BENCH_IN"]
PARTITIONS = int(os.environ["BENCH_PARTITIONS"])
STAGES = os.environ["BENCH_STAGES"].split(",")

ORDERS, PAYMENTS = f"{INPUT}-orders", f"{INPUT}-payments"
BY_PRODUCT, CHANGELOG = f"{GROUP}-by-product", f"{GROUP}-changelog"
OUTPUTS = {stage: f"{os.environ['BENCH_OUT']}-{stage}" for stage in STAGES}

COMMIT_S = 0.5
POLL_RECORDS, POLL_S = 2_000, 0.02
WINDOW_MS, JOIN_MS, GRACE_MS = 60_000, 5_000, 120_000
GAP_MS, SESSION_GRACE_MS = 30_000, 5_000
ORDER_SIDE, PAYMENT_SIDE = 0, 1


class Order(msgspec.Struct, gc=False):
    order: str
    customer: str
    product: str
    cents: int


class Payment(msgspec.Struct, gc=False):
    order: str
    cents: int


class Total(msgspec.Struct, gc=False):
    orders: int = 0
    cents: int = 0


Session = tuple[int, int, int]
"""The first timestamp, the last timestamp and the number of orders."""

JoinBuffer = defaultdict[bytes, deque[tuple[int, Order | Payment]]]
"""The timestamps and values of one side of the join, by record key."""

Arrivals = deque[tuple[int, bytes, str]]
"""The timestamp, record key and store key of each record in a join buffer, oldest first."""

producer = Producer(
    {
        "bootstrap.servers": BROKER,
        "transactional.id": GROUP,
        "partitioner": "murmur2_random",
        "compression.type": "lz4",
        "queue.buffering.max.messages": 0,
    }
)
produce, encode = producer.produce, msgspec.json.encode
decode_order = msgspec.json.Decoder(Order).decode
decode_payment = msgspec.json.Decoder(Payment).decode


class Task:
    """The state of one partition. A store key begins with a letter for its stage."""

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.store = Rdict(f"{os.environ['BENCH_DATA']}/{partition}", Options(raw_mode=True))
        self.changed: dict[str, bytes | None] = {}
        self.totals: dict[str, Total] = {}
        self.sales: defaultdict[int, dict[str, int]] = defaultdict(dict)
        self.sessions: OrderedDict[str, Session] = OrderedDict()  # Least recently extended first.
        self.buffers: tuple[JoinBuffer, JoinBuffer] = (defaultdict(deque), defaultdict(deque))
        self.arrivals: tuple[Arrivals, Arrivals] = (deque(), deque())
        self.time_ms = [0, 0]  # The latest timestamp of each side.

    def add_to_total(self, order: Order) -> None:
        """Update and send the customer's total."""
        before = self.totals.get(order.customer) or Total()
        total = self.totals[order.customer] = Total(before.orders + 1, before.cents + order.cents)
        value = self.changed["t" + order.customer] = encode(total)
        produce(OUTPUTS["totals"], value, order.customer)

    def add_to_sales(self, order: Order, at_ms: int) -> None:
        """Add a repartitioned order to its product's window."""
        start_ms = at_ms - at_ms % WINDOW_MS
        window = self.sales[start_ms]
        cents = window[order.product] = window.get(order.product, 0) + order.cents
        self.changed[f"s{start_ms}{order.product}"] = encode(cents)

    def add_to_visit(self, customer: str, at_ms: int) -> None:
        """Extend the customer's session, or send it and start the next one."""
        first_ms, last_ms, count = self.sessions.pop(customer, None) or (at_ms, at_ms, 0)
        if at_ms - last_ms > GAP_MS:
            produce(OUTPUTS["visits"], encode(count), f"{customer}@{first_ms}")
            first_ms, count = at_ms, 0
        session = self.sessions[customer] = (first_ms, at_ms, count + 1)
        self.changed["v" + customer] = encode(session)

    def join(self, side: int, message: Message, value: Order | Payment, at_ms: int) -> None:
        """Send the record's matches on the other side, and buffer the record."""
        key, store_key = message.key(), f"j{side}{message.offset()}"
        for other_ms, other in self.buffers[1 - side].get(key, ()):
            delay_ms = at_ms - other_ms if side == PAYMENT_SIDE else other_ms - at_ms
            if 0 <= delay_ms <= JOIN_MS and other.order == value.order:
                produce(OUTPUTS["paid"], encode(value.cents), value.order)
        self.buffers[side][key].append((at_ms, value))
        self.arrivals[side].append((at_ms, key, store_key))
        self.changed[store_key] = message.value()

    def close_windows(self, watermark_ms: int) -> None:
        """Send and delete the sales windows that are due."""
        horizon_ms = watermark_ms - WINDOW_MS - GRACE_MS
        for start_ms in [each for each in self.sales if each <= horizon_ms]:
            for product, cents in self.sales.pop(start_ms).items():
                produce(OUTPUTS["sales"], encode(cents), f"{product}@{start_ms}")
                self.changed[f"s{start_ms}{product}"] = None

    def close_sessions(self) -> None:
        """Send and delete the sessions that are due."""
        horizon_ms = self.time_ms[ORDER_SIDE] - GAP_MS - SESSION_GRACE_MS
        while self.sessions and next(iter(self.sessions.values()))[1] < horizon_ms:
            customer, (first_ms, _, count) = self.sessions.popitem(last=False)
            produce(OUTPUTS["visits"], encode(count), f"{customer}@{first_ms}")
            self.changed["v" + customer] = None

    def expire_join(self) -> None:
        """Delete the buffered records that can have no further match."""
        horizon_ms = min(self.time_ms) - JOIN_MS - GRACE_MS
        for arrivals, buffer in zip(self.arrivals, self.buffers, strict=True):
            while arrivals and arrivals[0][0] < horizon_ms:
                _, key, store_key = arrivals.popleft()
                buffer[key].popleft()
                self.changed[store_key] = None

    def write_changelog(self) -> WriteBatch:
        """Send the changed entries, and return them as a batch for the store."""
        batch = WriteBatch(raw_mode=True)
        for key, value in self.changed.items():
            produce(CHANGELOG, value, key, self.partition)
            if value is None:
                batch.delete(key.encode())
            else:
                batch.put(key.encode(), value)
        self.changed = {}
        return batch


def process(messages: list[Message], tasks: list[Task]) -> int:
    """Process records. Return by how many records the repartition topic's backlog has grown."""
    backlog = 0
    for message in messages:
        task, topic, at_ms = tasks[message.partition()], message.topic(), message.timestamp()[1]
        if topic == ORDERS:
            order = decode_order(message.value())
            task.time_ms[ORDER_SIDE] = at_ms
            if "totals" in OUTPUTS:
                task.add_to_total(order)
            if "sales" in OUTPUTS:
                produce(BY_PRODUCT, message.value(), order.product, timestamp=at_ms)
                backlog += 1
            if "visits" in OUTPUTS:
                task.add_to_visit(order.customer, at_ms)
            if "paid" in OUTPUTS:
                task.join(ORDER_SIDE, message, order, at_ms)
        elif topic == PAYMENTS:
            task.time_ms[PAYMENT_SIDE] = at_ms
            task.join(PAYMENT_SIDE, message, decode_payment(message.value()), at_ms)
        else:
            task.add_to_sales(decode_order(message.value()), at_ms)
            backlog -= 1
    return backlog


def commit(consumer: Consumer, tasks: list[Task], repartition_backlog: int) -> None:
    """Close the windows that are due, commit the transaction, and then write the stores."""
    for task in tasks:
        if not repartition_backlog:
            task.close_windows(min(each.time_ms[ORDER_SIDE] for each in tasks))
        task.close_sessions()
        task.expire_join()
    batches = [task.write_changelog() for task in tasks]
    positions = consumer.position(consumer.assignment())
    producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
    producer.commit_transaction()
    for task, batch in zip(tasks, batches, strict=True):
        task.store.write(batch)


def main() -> None:
    """Process the input until the process is ended."""
    make_topics(BROKER, [CHANGELOG, BY_PRODUCT], PARTITIONS)
    producer.init_transactions()
    consumer = Consumer(
        {
            "bootstrap.servers": BROKER,
            "group.id": GROUP,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.queue.backoff.ms": 10,
        }
    )
    further_inputs = {"paid": PAYMENTS, "sales": BY_PRODUCT}
    consumer.subscribe([ORDERS, *filter(None, map(further_inputs.get, STAGES))])
    tasks, repartition_backlog = [Task(number) for number in range(PARTITIONS)], 0
    while True:
        producer.begin_transaction()
        count, commit_at_s = 0, time.monotonic() + COMMIT_S
        while not count or time.monotonic() < commit_at_s:
            messages = consumer.consume(POLL_RECORDS, POLL_S)
            count += len(messages)
            repartition_backlog += process(messages, tasks)
        commit(consumer, tasks, repartition_backlog)


if __name__ == "__main__":
    main()
