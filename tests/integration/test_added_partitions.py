"""Running workers read the partitions that an input gains, if no state depends on them."""

from __future__ import annotations

import pytest

from harness.commands.operated_app import AppWithWorkers, apps_in_folder

pytestmark = pytest.mark.kafka

PROGRAM = """
    source = app.topic(app.conf.id + "-in", value_type=int, partitions=2, internal=True)
    out = app.topic(app.conf.id + "-out", value_serializer="json", partitions=1)
    counts = app.Table("counts", default=int)

    @app.agent(source, name="count")
    async def count(stream):
        async for _ in stream.group_by(lambda _: "all", name="all"):
            counts["all"] += 1
            await out.send(value=counts["all"])

    @app.agent(source, name="call", concurrency=2, in_order="key")
    async def call(stream):
        async for number in stream:
            await out.send(value=-number)
"""


@pytest.mark.parametrize(
    ("protocol", "size"),
    [
        ("classic", 1),
        *[pytest.param(each, 2, marks=pytest.mark.long) for each in ("classic", "consumer")],
    ],
)
def test_workers_read_added_partitions(tmp_path, kafka, unique, protocol, size):
    with apps_in_folder(tmp_path) as made:
        made.append(shop := AppWithWorkers(tmp_path, kafka, unique("grown"), PROGRAM, 2))
        program, source, out = (
            shop.program,
            shop.topic(f"{shop.app_id}-in", 2),
            f"{shop.app_id}-out",
        )
        workers = [program.start(f"w{n}", ONCEFLOW_GROUP_PROTOCOL=protocol) for n in range(size)]
        for worker in workers:
            worker.wait_ready()
        shop.send(source, [(b"ann", b"%d" % n, n % 2, None) for n in (1, 2)])
        program.wait_values(out, 4)
        shop.add_partitions(source, 3)
        shop.send(source, [(b"ann", b"%d" % n, n % 3, None) for n in (3, 4, 5)])
        results = [int(value) for *_, value in program.wait_values(out, 10)]
        assert sorted(results) == [*range(-5, 0), *range(1, 6)]
        assert [each.stop() for each in workers] == [0] * size, program.tails()
        code, report, _ = shop.run("check", "APP", "--no-probe")
        assert code == 0, report
