"""The metadata of a sink's offsets. Later releases must understand this sample."""

import time

from raftlog import Admin, Record
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import Commit, commit_offsets, is_copy
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.testing import Cluster

SAMPLE = 'raftlog sink {"table":"0badcafe","caught_up_ms":%d}'


def test_doctor_reads_when_a_sink_had_caught_up():
    with (
        Cluster(1) as cluster,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
        Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
    ):
        admin.create_topic("orders", partitions=1, configs={"cleanup.policy": "compact"})
        admin.produce("orders", [Record(key=b"a", value=b"1")])
        for group, hours in {"recent": 17, "nightly": 23, "forgotten": 27}.items():
            mark = SAMPLE % ((time.time() - hours * 3600) * 1000)
            commit_offsets(brokers, group, {TopicPartition("orders", 0): 0}, mark)
        found = admin.diagnose()
    (finding,) = (each for each in found if each.check == "lost-records")
    (note,) = (each for each in found.notes if "may miss deletes" in each)
    assert finding.text.startswith("group forgotten may miss deletes")
    assert note.startswith("group nightly ")


def test_a_mirror_does_not_take_it_for_its_own_copy():
    assert not is_copy(Commit(1, SAMPLE % 0), None)
