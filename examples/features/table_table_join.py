"""Table-table join: combine each user's profile with the user's settings.

Both tables have the same key. The join emits an update whenever either side changes.
"""

from __future__ import annotations

import onceflow

app = onceflow.App("table-table-join", broker="onceflow://localhost:9092", strict=True)
profile_changes = app.topic("profile-changes", key_type=str, value_serializer="json")
setting_changes = app.topic("setting-changes", key_type=str, value_serializer="json")
users = app.topic("users", key_type=str, value_serializer="json")
profiles = app.Table("profiles").follow(profile_changes)
settings = app.Table("settings").follow(setting_changes)


@app.agent(profiles.join(settings))
async def combine(stream: onceflow.Stream) -> None:
    """Emit the combined entry, or a tombstone if one side was deleted."""
    async for user, pair in stream.items():
        await users.send(key=user, value=None if pair is None else {**pair[0], **pair[1]})
