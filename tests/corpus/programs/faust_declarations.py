"""Programs with a separate address for producing, and with listed topics."""

from corpus.catalogue import json_topic, orders, program


@program()
def producer_address_of_the_same_cluster(app):
    app.conf.broker_producer = "onceflow://localhost:1"
    results = json_topic(app, "results")

    @app.agent(json_topic(app, "orders"))
    async def forward(stream):
        async for user, order in stream.items():
            await results.send(key=user, value=order["n"])

    return orders(4)


@program("0.3.0")
def group_by_over_listed_topics(app):
    counts, results = app.Table("counts", default=int), json_topic(app, "results")

    @app.agent(app.topic("east", "west", key_type=str, value_serializer="json"), name="count")
    async def count(stream):
        async for user, _ in stream.group_by("user", name="user").items():
            counts[user] += 1
            await results.send(key=user, value=counts[user])

    return [each._replace(topic=("east", "west")[n % 2]) for n, each in enumerate(orders())]
