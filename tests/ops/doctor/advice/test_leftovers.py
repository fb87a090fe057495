"""What commands and advice leave behind: they say so, and `doctor` removes all of it."""

from __future__ import annotations

import pytest

import raftlog
from raftlog.base.dead_letters import ENABLE, TOPIC_NAME
from raftlog.base.protocol.letter_headers import PREFIX

from .holdings import holdings_of
from .stage import Stage

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "command",
    ["cluster rebalance", "topics reassign orders --to-brokers 1,2,3 --execute --throttle 9999999"],
    ids=["rebalance", "reassign"],
)
def test_the_throttle_of_a_move(stage: Stage, command: str) -> None:
    stage.start(3)
    stage.admin.create_topic("orders", assignment=[[1, 2], [2, 1]] * 2)
    stage.produce("orders", 4)
    before = holdings_of(stage.cluster, stage.admin)
    assert "throttle" in stage.run(*command.split())
    stage.follow_note("the throttle of a move")
    assert holdings_of(stage.cluster, stage.admin) == before


def test_a_minimum_that_was_lowered_in_an_outage(stage: Stage) -> None:
    stage.start(3)
    stage.topic("orders", 1, "-p", "1", "--config", "min.insync.replicas=1")
    stage.follow_note("a lower min.insync.replicas")
    assert not stage.cluster.newest_image().topic_configs("orders")


def test_the_topics_and_configs_of_a_deleted_queue(stage: Stage) -> None:
    def reject(_: object) -> None:
        raise raftlog.Reject

    stage.start()
    stage.topic("mails", 2, "-p", "1")
    before = holdings_of(stage.cluster, stage.admin)
    raftlog.work("mails", reject, group="send", until_empty=True)
    stage.admin.retry_dead_letters("send")
    assert "stay in dlq.send, retry.send.mails" in stage.run("groups", "delete", "send")
    stage.follow_note("there is no group send", loses=["*send*"])
    after = holdings_of(stage.cluster, stage.admin)
    assert after.items == before.items
    assert not [owner for owner, _ in after.configs if "send" in str(owner)]


def test_no_topic_counts_as_left_over_because_of_its_name(stage: Stage) -> None:
    def is_named() -> bool:
        return "there is no group" in stage.run("doctor", status=None)

    stage.start()
    stage.run("topics", "create", "dlq.orders", "-p", "1", "--config", f"{ENABLE}=true")
    stage.run("configs", "set", "group", "orders", f"{TOPIC_NAME}=dlq.orders")
    assert not is_named()  # The queue is prepared for its first worker.
    stage.admin.produce("dlq.orders", [raftlog.Record("job", headers={f"{PREFIX}group": "orders"})])
    assert is_named()
    stage.run("configs", "set", "group", "billing", f"{TOPIC_NAME}=dlq.orders")
    assert not is_named()
