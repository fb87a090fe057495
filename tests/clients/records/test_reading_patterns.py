"""Patterns that read leave out raftlog's own topics, unless they begin with an underscore."""

import pytest

from raftlog import Admin, NotFound, Record
from raftlog.pipelines.jobs.sink.destinations import matching
from raftlog.testing import Cluster
from tests.waiting import WAIT_S

OF_USERS = {"orders", "shop.public.items", "dlq.g", "retry.g.orders"}
UNDERSCORED = {"_jobs.lake", "_gaps.sink", "_capture.shop", "_mirror.a", "_schemas"}
OTHERS = {"shop._definitions", "retry.g.__waiting.a", "retry.g.__due.a", "retry.g.__skips"}
ALL = {"_mine", *OF_USERS, *UNDERSCORED, *OTHERS}


def test_consume() -> None:
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:
        for topic in ALL:
            cluster.create_topic(topic)
            admin.produce(topic, [Record("x", key="k")])
        for pattern, expected in {
            "*": {"_mine", *OF_USERS},
            "?*e": {"_mine"},
            "shop.*": {"shop.public.items"},
            "_*": {"_mine", *UNDERSCORED},
            "shop._definitions": {"shop._definitions"},
        }.items():
            assert {record.topic for record in admin.consume(pattern)} == expected, pattern
        with pytest.raises(NotFound, match=r"own topics.*such as 'shop._definitions'"):
            list(admin.consume("*._definitions"))


def test_sink() -> None:
    assert set(matching("*", ALL)) == OF_USERS
    assert set(matching("_*", ALL)) == {"_mine", *UNDERSCORED}
