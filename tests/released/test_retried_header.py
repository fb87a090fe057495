"""Version 1 of a retry's position. The sample never changes: later releases must read it."""

from pathlib import Path
from uuid import UUID

import msgspec

from raftlog.base.dead_letters import default_dead_letter_topic
from raftlog.clients.records.dead_letters import names
from raftlog.clients.records.dead_letters.letters import Position

SAMPLE = Path(__file__).with_name("retried-header-1") / "header.tsv"
TOPIC_ID = UUID("0f6c1d0a5b7e4c39a1d2e3f405162738")


def test_the_position():
    name, value = SAMPLE.read_text(encoding="utf-8").split()
    assert name == names.POSITION_HEADER
    assert msgspec.json.decode(value, type=Position) == Position(str(TOPIC_ID), {0: 3, 1: 0})


def test_the_names_under_which_it_is_found():
    assert names.POSITION_GROUP_SUFFIX == ".dead-letters"
    assert default_dead_letter_topic("a.b") == "dlq.a.b"
    assert names.retry_topic("billing", "jobs") == "retry.billing.jobs"
    assert names.retry_topic("a.b", "jobs") == "retry.a-b-1eef715d.jobs"
