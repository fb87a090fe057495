"""Version 1 of an accepted gap. Later releases must report this sample, and clear it."""

from pathlib import Path

from raftlog import Admin, Record
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.gaps import clear_gap, read_gaps
from raftlog.pipelines.job_state.own_topics import ensure_topic
from raftlog.testing import Cluster
from raftlog.types import Link

SAMPLE = Path(__file__).with_name("gaps-1") / "_gaps.sink-delta-orders.tsv"


def test_a_stored_gap_is_read_and_cleared():
    key, value = SAMPLE.read_bytes().strip().split(b"\t")
    with (
        Cluster(1) as cluster,
        Brokers(Session(cluster.bootstrap_servers, timeout_s=60)) as brokers,
        Admin(cluster.bootstrap_servers, timeout_s=60) as admin,
    ):
        ensure_topic(brokers, SAMPLE.stem)
        records = [Record(key=key, value=value), Record(key=b"other", value=b"\xff")]
        admin.produce(SAMPLE.stem, records)
        (gap,) = read_gaps(brokers, SAMPLE.stem)
        assert gap.problem == "orders-0: the offsets 2 to 4 were deleted"
        clear_gap(brokers, Link("orders", "/lake/orders", "sink-delta-orders"))
        assert read_gaps(brokers, SAMPLE.stem) == []
