"""Puts a sample of one group into a cluster: its configs, its offsets, and its topics' records."""

from __future__ import annotations

import json
from pathlib import Path

from raftlog import Admin, Record
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets
from raftlog.pipelines.tables.client import TableClient
from tests.waiting import WAIT_S

# The records keep their timestamps, whatever the date of the test is.
ANY_TIME = {"retention.ms": -1, "message.timestamp.after.max.ms": 2**63 - 1}
# Tests count the rows of a compacted target. On a slow machine, the cleaner would come first.
WITHOUT_COMPACTION = {"log.cleaner.enable": "false"}


def load_group(servers: str, admin: Admin, sample: str) -> None:
    """In the metadata of an offset, `SOURCE_ID` stands for the id of its topic."""
    stored = json.loads((Path(__file__).parent / sample).read_text(encoding="utf-8"))
    for name, topic in stored["topics"].items():
        configs = topic["configs"] | ANY_TIME
        admin.create_topic(name, partitions=topic["partitions"], configs=configs)
        admin.produce(name, [Record(**each) for each in topic["records"]])
    if stored["configs"]:
        admin.alter_configs("group", stored["group"], configs=stored["configs"])
    with TableClient(servers, timeout_s=WAIT_S) as client:
        for each in stored["offsets"]:
            key = TopicPartition(each["topic"], each["partition"])
            text = each["metadata"].replace("SOURCE_ID", str(client.find(key.topic).id))
            errors = commit_offsets(client.brokers, stored["group"], {key: each["offset"]}, text)
            assert errors == {key: None}
