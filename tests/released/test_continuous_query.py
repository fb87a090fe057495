"""Version 1 of what a continuous query stores. Later releases must continue from this sample.

It has the metadata of the offsets, and the target's records with their headers, after the query
below has read RECORDS. `SOURCE_ID` stands for the id of the source.
"""

import json
from contextlib import closing
from pathlib import Path

from confluent_kafka import TopicPartition

from raftlog import Admin, Record
from raftlog.base import ids
from raftlog.clients.admin.queries.groups import Commit
from raftlog.pipelines.jobs.query.position import position_in
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.pipelines.jobs.query.judge import consumer_of
from tests.pipelines.jobs.query.runs import BY_PAGE, Pipeline, at
from tests.waiting import WAIT_S

SAMPLE = Path(__file__).with_name("continuous-query-1") / "stored.json"
QUERY = "select page, sum(ms) n from clicks group by page"
RECORDS = [at(0, page="/a", ms=1), at(0, 1, page="/a", ms=2), at(1, page="/a", ms=4)]


def test_the_query_continues():
    stored = json.loads(SAMPLE.read_text(encoding="utf-8"))
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        pipeline = Pipeline(cluster.bootstrap_servers, admin, "clicks").create(partitions=2)
        pipeline.send(*RECORDS)
        admin.create_topic(pipeline.target, partitions=1, configs={"cleanup.policy": "compact"})
        admin.produce(pipeline.target, [Record(**each) for each in stored["target"]])
        with TableClient(pipeline.servers, timeout_s=WAIT_S) as client:
            source_id = str(client.find("clicks").id)
        offsets = [
            TopicPartition("clicks", number, offset, metadata.replace("SOURCE_ID", source_id))
            for number, (offset, metadata) in enumerate(stored["offsets"])
        ]
        with closing(consumer_of(pipeline.servers, "read_committed", "sql-clicks_out")) as consumer:
            consumer.commit(offsets=offsets, asynchronous=False)

        admin.delete_records({("clicks", 0): 1})
        pipeline.send(at(0, page="/a", ms=8), at(1, page="/a", ms=16), at(1, page="/a", ms=0.5))
        assert "newer than the offsets" not in pipeline.run(QUERY, *BY_PAGE, status=1)
        assert pipeline.counts() == {"10:00": 3, "10:01": 20.5}
        assert len({each.key() for each in pipeline.read()}) == 2
        (cut,) = pipeline.reasons()
        assert "retention has deleted records of its window" in cut
        assert dict(pipeline.read()[-1].headers())["raftlog.step"] == b"2"


def test_the_last_records_and_the_time_are_read():
    texts = SAMPLE.with_name("last-records.txt").read_text(encoding="utf-8").splitlines()
    commits = {ids.TopicPartition("t", n): Commit(9, text, -1) for n, text in enumerate(texts)}
    position = position_in(commits, "t")
    assert position.last_records == {0: (8, 123), 1: (7, 456)}
    assert position.facts.caught_up_ms == 1_767_261_600_000
    assert position.commits("t") == commits


def test_the_number_of_partitions_for_keys_is_read():
    text = SAMPLE.with_name("key-partitions.txt").read_text(encoding="utf-8")
    position = position_in({ids.TopicPartition("t", 0): Commit(9, text, -1)}, "t")
    assert position.facts.key_partitions == 2
