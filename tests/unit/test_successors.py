"""The topic configs of older Kafka releases."""

from __future__ import annotations

import pytest

from raftlog.config.successors import NO_TIME_LIMIT, TIME_DIFFERENCE, TIME_LIMITS, with_successors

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
        ({"segment.bytes": "2000"}, {"segment.bytes": "2000"}),
    ],
)
def test_old_configs_become_their_successors(old: dict[str, str], new: dict[str, str]) -> None:
    assert with_successors(old) == new
