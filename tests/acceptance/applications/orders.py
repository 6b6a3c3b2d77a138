"""Orders are enriched from two CDC tables with other keys, and from a global table."""

import json

from acceptance.model import Expected, Record

INPUTS = {"orders": None, "crm.customers": 1, "crm.addresses": 2, "products": 1}
OUTPUTS = ("enriched",)
DEPENDENCY = "kafka"
INTERVAL_S = 1


def declare(app, _):
    def topic(name, **options):
        return app.topic(name, key_type=str, value_serializer="json", **options)

    enriched = topic("enriched")
    customer_rows = topic("customers-by-id", compacting=True)
    customers = app.Table("customers").follow(customer_rows)
    address_rows = app.group_by(topic("crm.addresses"), "after.customer", name="customer")
    addresses = app.Table("addresses", key_type=str).follow(address_rows)
    products = app.GlobalTable("products").follow(topic("products"))

    @app.agent(topic("crm.customers"))
    async def rekey(stream):
        async for change in stream:
            await customer_rows.send(key=change["after"]["id"], value=change["after"])

    @app.agent(topic("orders"), after=[customers, addresses], order="time")
    async def enrich(stream):
        async for key, order in stream.items():
            customer, address = customers.get(key), addresses.get(key)
            details = {
                "tier": customer and customer["tier"],
                "city": address and address["after"]["city"],
                "title": products.get(order["product"]),
            }
            await enriched.send(key=key, value=order | details)


def change(time_s, table, op, **row):
    return Record(time_s, f"crm.{table}", json.dumps({"id": row["id"]}), {"op": op, "after": row})


def reference(key, time_s):
    yield change(time_s, "customers", "r", id=key, tier=0)
    yield change(time_s, "addresses", "r", id=f"address-{key}", customer=key, city=f"city {key}")
    yield Record(time_s, "products", f"product-{key}", f"title {key}")


def traffic(number, keys, time_s):
    order = {"id": number, "product": f"product-{keys[number % 5]}"}
    yield Record(time_s, "orders", keys[number % 12], order)


def updates(number, keys, time_s):
    key = keys[(number + 6) % 12]
    if number % 5 == 0:
        yield change(time_s, "customers", "u", id=key, tier=number)
    if number % 5 == 2:
        yield change(time_s, "addresses", "u", id=f"address-{key}", customer=key, city=str(number))


def expect(records):
    tiers, cities, titles = {}, {}, {}
    for record in records:
        key, value = record.key, record.value
        match record.topic:
            case "crm.customers":
                tiers[value["after"]["id"]] = value["after"]["tier"]
            case "crm.addresses":
                cities[value["after"]["customer"]] = value["after"]["city"]
            case "products":
                titles[key] = value
            case "orders":
                details = {
                    "tier": tiers[key],
                    "city": cities[key],
                    "title": titles[value["product"]],
                }
                yield Expected("enriched", key, value | details, record.written_s)
