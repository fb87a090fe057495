"""Each release reads everything that earlier releases have stored.

An archive has the data directory of a node with one of everything that raftlog stores, and
`expected.json`: what was in it. Its name is the commit that wrote it. A new format of our own gets
a new archive: see make_data.py.
"""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition
from stored_cluster import StoredCluster, unpack

PASSWORDS = {"anna": "anna-secret", "ben": "ben-secret"}
ARCHIVES = sorted(Path(__file__).parent.glob("*.tar.zst"))
OPEN_TRANSACTION_S = 120  # Its timeout is 60 s, and it was open when the node stopped.

pytestmark = pytest.mark.long


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda path: path.name.partition(".")[0])
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[StoredCluster]:
    directory = unpack(request.param, tmp_path_factory.mktemp("stored"))
    for path in [*directory.glob("node-*/server.properties"), *directory.glob("security/*")]:
        path.write_text(
            path.read_text(encoding="utf-8").replace("/srv/raftlog", str(directory)),
            encoding="utf-8",
        )
    with StoredCluster(directory) as started:
        yield started


def test_everything_is_as_it_was(cluster: StoredCluster) -> None:
    expected = json.loads((cluster.directory / "expected.json").read_text(encoding="utf-8"))
    found = json.loads(json.dumps(cluster.state()))
    before = expected.pop("uncommitted")
    now = found.pop("uncommitted")
    assert found == expected
    assert now.keys() == before.keys()
    for name, log in before.items():
        if name.startswith("compacted"):  # It may be compacted further.
            assert now[name]["end"] == log["end"]
        elif name.startswith("open"):  # The end grows by the marker of its transaction.
            assert now[name]["sha256"] == log["sha256"]
        else:
            assert now[name] == log, name


def test_the_open_transaction_is_aborted(cluster: StoredCluster) -> None:
    deadline_s = time.monotonic() + OPEN_TRANSACTION_S
    while cluster.documents("transactions", "list", "--state", "ongoing"):
        assert time.monotonic() < deadline_s
        time.sleep(1)
    committed = cluster.logs("read_committed")
    assert committed["open-0"]["count"] == 0
    assert committed["tx-0"]["count"] + committed["tx-1"]["count"] == 40
    expected = json.loads((cluster.directory / "expected.json").read_text(encoding="utf-8"))
    assert cluster.groups() == expected["groups"]  # The pending offset is gone, too.
    cluster.produce("open", [{"value": b"after"}], transactional_id="tx-open").commit_transaction(
        OPEN_TRANSACTION_S
    )


@pytest.mark.parametrize(
    ("user", "mechanism", "topic", "result"),
    [
        ("anna", "SCRAM-SHA-512", "codecs", None),
        ("anna", "SCRAM-SHA-512", "compacted", "TOPIC_AUTHORIZATION_FAILED"),
        ("ben", "SCRAM-SHA-256", "codecs", "GROUP_AUTHORIZATION_FAILED"),
    ],
)
def test_users_have_the_same_rights(
    cluster: StoredCluster, user: str, mechanism: str, topic: str, result: str | None
) -> None:
    login = {"sasl.mechanism": mechanism, "sasl.username": user, "sasl.password": PASSWORDS[user]}
    consumer = Consumer(cluster.client_settings(group_id="anna") | login)
    consumer.assign([TopicPartition(topic, 0, 0)])
    message = consumer.poll(60)
    assert message is not None
    assert (message.error().name() if message.error() else None) == result
    consumer.close()


def test_a_token_logs_in(cluster: StoredCluster) -> None:
    assert re.search("^codecs ", cluster.run("topics", "list", login="token"), re.MULTILINE)
