"""Version 1 of the topic ids in checkpoints.

The samples never change: later releases must read them.

The ids are the white space at the ends of the lines. `unknown-0` was written without one.
"""

import uuid
from pathlib import Path

import pytest

from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.side_files import checkpoints

SAMPLES = Path(__file__).with_name("tagged-checkpoints-1")
EPOCHS = SAMPLES / "orders-0" / checkpoints.LEADER_EPOCHS
ORDERS_ID = uuid.UUID("f4b2657a-caa5-457a-b7f9-557d5255fb0e")
USERS_ID = uuid.UUID("ce27993d-2222-4246-a1a3-dbb3205c2349")


@pytest.mark.parametrize(
    ("topic", "offset", "valid_ids"),
    [
        pytest.param("orders", 7, [ORDERS_ID], id="orders"),
        pytest.param("users", 3, [USERS_ID], id="users"),
        pytest.param("unknown", 5, [ORDERS_ID, USERS_ID], id="written-without-a-topic-id"),
    ],
)
def test_an_offset_counts_only_for_its_topic(topic, offset, valid_ids):
    files = checkpoints.OffsetCheckpoints(OsFiles(), str(SAMPLES))
    name = TopicPartition(topic, 0)
    assert files.read(checkpoints.RECOVERY_POINTS)[name] == offset
    assert [
        each for each in (ORDERS_ID, USERS_ID) if not files.reject_others(name, each)
    ] == valid_ids


def test_the_leader_epochs_have_the_whole_id():
    assert checkpoints.read(OsFiles(), str(EPOCHS), checkpoints.topic_id_of_epochs) == ORDERS_ID
    assert checkpoints.read_epochs(OsFiles(), str(EPOCHS), ORDERS_ID).entries() == [(0, 0), (2, 4)]
    with pytest.raises(StorageError, match="another topic"):
        checkpoints.read_epochs(OsFiles(), str(EPOCHS), USERS_ID)
