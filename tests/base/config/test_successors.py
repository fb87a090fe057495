"""The topic configs of older Kafka releases."""

from __future__ import annotations

import pytest

from raftlog.base.config.successors import (
    NO_TIME_LIMIT,
    TIME_DIFFERENCE,
    TIME_LIMITS,
    with_successors,
)
from raftlog.pipelines.jobs.mirror.differences import lacking_configs
from raftlog.pipelines.jobs.mirror.source import Config

BEFORE, AFTER = TIME_LIMITS


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ({TIME_DIFFERENCE: NO_TIME_LIMIT}, {BEFORE: NO_TIME_LIMIT, AFTER: NO_TIME_LIMIT}),
        ({TIME_DIFFERENCE: "5", BEFORE: NO_TIME_LIMIT, AFTER: "7"}, {BEFORE: "5", AFTER: "7"}),
        ({BEFORE: NO_TIME_LIMIT, AFTER: "7"}, {BEFORE: NO_TIME_LIMIT, AFTER: "7"}),
        ({"cleanup.policy": "compact, delete,compact"}, {"cleanup.policy": "compact,delete"}),
        ({"cleanup.policy": ""}, {"cleanup.policy": ""}),
        ({"segment.bytes": "1000"}, {"segment.bytes": "1024"}),
        (
            {"retention.ms": "-1000", "retention.bytes": "0"},
            {"retention.ms": "-1", "retention.bytes": "0"},
        ),
        ({"retention.bytes": "-2"}, {"retention.bytes": "-1"}),
        ({"segment.bytes": "2000"}, {"segment.bytes": "2000"}),
    ],
)
def test_old_configs_become_their_successors(old: dict[str, str], new: dict[str, str]) -> None:
    assert with_successors(old) == new


def test_a_copy_with_the_successors_lacks_nothing() -> None:
    old = {"message.timestamp.difference.max.ms": "5", "segment.bytes": "1000"}
    source = {key: Config(value, is_own=True) for key, value in old.items()}
    copy = {key: Config(value, is_own=True) for key, value in with_successors(old).items()}
    assert lacking_configs(source=source, copy=copy) == []
    del copy["message.timestamp.after.max.ms"]
    assert lacking_configs(source=source, copy=copy) == ["message.timestamp.after.max.ms=5"]
