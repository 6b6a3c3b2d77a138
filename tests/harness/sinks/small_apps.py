"""Small apps with two-phase sinks, for tests over a log in memory."""

from __future__ import annotations

import onceflow
from onceflow.engine.runtime.runtime import get_runtime


def new_app(**options):
    app = onceflow.App("sinks", topic_partitions=2, **options)
    return app, app.topic("words", key_type=str, value_type=str)


def copy_into(app, words, *sinks):
    """Add an agent that writes a row for each word to all of these sinks."""

    @app.agent(words, sink=list(sinks))
    async def copy(stream):
        async for word in stream:
            yield {"word": word}

    return copy


def rows_of(words):
    return [{"word": word} for word in words]


async def feed(driver, *words, partition=0):
    for word in words:
        await driver.feed("words", word, partition=partition)


def sample(app, name, **labels):
    text = get_runtime(app).context.metrics.render_prometheus().decode()
    wanted = name + (
        "{" + ",".join(f'{k}="{v}"' for k, v in labels.items()) + "}" if labels else ""
    )
    return next(
        float(line.split()[-1]) for line in text.splitlines() if line.startswith(wanted + " ")
    )
