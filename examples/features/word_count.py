"""Repartitioning: count words in lines of text.

State is local to a partition, so all occurrences of a word must reach the same partition before
they are counted. Sending each word to a topic, with the word as its key, achieves that.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("word-count", broker="onceflow://localhost:9092", strict=True)
lines = app.topic("lines", value_type=str, value_serializer="raw")
words = app.topic("words", key_type=str, value_type=int)
counts = app.Table("counts", default=int)


@app.agent(lines)
async def split(stream: onceflow.Stream) -> None:
    """Emit one record per word."""
    async for line in stream:
        for word in line.lower().split():
            await words.send(key=word, value=1)


@app.agent(words)
async def count(stream: onceflow.Stream) -> None:
    """Count each word in its own partition."""
    async for word, occurrences in stream.items():
        counts[word] += occurrences
