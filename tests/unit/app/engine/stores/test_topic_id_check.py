from __future__ import annotations

import orjson
import pytest

from onceflow.engine.stores.topic_id_check import FILE_NAME, TopicIdGuard
from onceflow.errors import DataAtRisk, StorageFailed
from onceflow.kafka.admin import TopicDescription
from onceflow.operate.stopped_app.lockout import remove_stores


def described(topic_id: str = "id-1", partition_count: int = 4) -> dict[str, TopicDescription]:
    return {"orders": TopicDescription("orders", topic_id, partition_count, 1)}


def test_a_first_start_pins_and_the_next_one_agrees(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    assert orjson.loads((tmp_path / FILE_NAME).read_bytes())["topics"] == {"orders": ["id-1", 4]}


@pytest.mark.parametrize(
    "content",
    [b"", b"\0\0", b"[]", b"{}", b'{"format": 1}', b'{"format": 1, "cluster_id": "\xff"}', b'{"fo'],
)
def test_a_damaged_file_is_reported_and_written_again(tmp_path, caplog, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    assert "data_file_damaged" in caplog.text
    with pytest.raises(DataAtRisk, match="recreated"):
        TopicIdGuard(tmp_path, "shop").check("cluster-a", described("id-2"))


def test_an_unreadable_file_is_named(tmp_path):
    (tmp_path / FILE_NAME).mkdir()
    with pytest.raises(StorageFailed, match=FILE_NAME):
        TopicIdGuard(tmp_path, "shop").check("cluster-a", described())


def test_a_recreated_topic_is_rejected_with_advice(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    with pytest.raises(DataAtRisk, match=r"deleted and recreated.*onceflow reset") as raised:
        TopicIdGuard(tmp_path, "shop").check("cluster-a", described("id-2"))
    assert raised.value.exit_code == 4


def test_another_partition_count_is_rejected(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    with pytest.raises(DataAtRisk, match=r"had 4 partitions .* has 6 now"):
        TopicIdGuard(tmp_path, "shop").check("cluster-a", described(partition_count=6))


def test_a_cluster_without_an_id_is_known_by_its_topics(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    TopicIdGuard(tmp_path, "shop").check("", described())
    with pytest.raises(DataAtRisk, match="cluster-a"):
        TopicIdGuard(tmp_path, "shop").check("cluster-b", described())
    with pytest.raises(DataAtRisk, match="recreated"):
        TopicIdGuard(tmp_path, "shop").check("", described("id-2"))


def test_another_cluster_is_rejected(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    with pytest.raises(DataAtRisk, match=r"cluster-a, but .* the cluster cluster-b"):
        TopicIdGuard(tmp_path, "shop").check("cluster-b", described())


def test_a_topic_added_later_is_pinned_beside_the_others(tmp_path):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    added = {"refunds": TopicDescription("refunds", "id-9", 4, 1)}
    TopicIdGuard(tmp_path, "shop").check("cluster-a", {**described(), **added})
    again = {"refunds": TopicDescription("refunds", "id-8", 4, 1)}
    with pytest.raises(DataAtRisk, match="refunds"):
        TopicIdGuard(tmp_path, "shop").check("cluster-a", again)


def test_pins_of_another_format_are_rejected(tmp_path):
    (tmp_path / FILE_NAME).write_bytes(b'{"format":99}')
    with pytest.raises(DataAtRisk, match="another version"):
        TopicIdGuard(tmp_path, "shop").check("cluster-a", described())


def remove_pins(folder):
    (folder / FILE_NAME).unlink()
    return folder


def reset_here(folder):
    remove_stores(folder)
    return folder


def another_data_directory(folder):
    return folder / "empty"


@pytest.mark.parametrize(
    ("advised", "found", "follow"),
    [
        ("start with an empty data directory", ("cluster-b", described()), another_data_directory),
        ("onceflow reset MODULE:APP --execute", ("cluster-a", described("id-2")), reset_here),
        ("of all machines", ("cluster-a", described("id-2")), remove_pins),
        ("accept the change", ("cluster-a", described(partition_count=6)), remove_pins),
    ],
)
def test_following_the_advice_lets_the_worker_start(tmp_path, advised, found, follow):
    TopicIdGuard(tmp_path, "shop").check("cluster-a", described())
    with pytest.raises(DataAtRisk) as refused:
        TopicIdGuard(tmp_path, "shop").check(*found)
    assert advised in str(refused.value)
    TopicIdGuard(follow(tmp_path), "shop").check(*found)
