"""Says which records of ordered workers would be overtaken after partitions are added."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.display import counted, printable
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.deadlines import limited, until
from raftlog.clients.connection.errors import ClientError

from .queries.groups import SHARE, Commit, commits_by_group, is_ordered, list_groups
from .queries.offsets import bounds_of

LOOK_S_MAX: Final = 5.0


def overtaking_risks(brokers: Brokers, topics: Sequence[str]) -> list[str]:
    """Return a text for each ordered group that lags in one of these topics.

    Groups that can't be read are left out: adding partitions needs no right on them.
    """
    found: list[str] = []
    with suppress(ClientError), until(monotonic_s() + limited(LOOK_S_MAX)):
        groups = {
            each.name: each.coordinator for each in list_groups(brokers) if each.type != SHARE
        }
        for group, commits in sorted(commits_by_group(brokers, groups).items()):
            if is_ordered(commits):
                lags = _lags(brokers, commits, topics)
                found += (_risk(group, topic, lag) for topic, lag in lags if lag)
    return found


def _lags(
    brokers: Brokers, commits: Mapping[TopicPartition, Commit], topics: Sequence[str]
) -> Iterator[tuple[str, int]]:
    for topic in sorted({key.topic for key in commits}.intersection(topics)):
        keys = list(brokers.leaders([topic]))
        lag = 0
        for key, (start, end) in bounds_of(brokers, keys, is_committed=False).items():
            offset = max(start, commits[key].offset) if key in commits else start
            lag += max(0, end - offset)
        yield topic, lag


def _risk(group: str, topic: str, lag: int) -> str:
    describe = shell_command("raftlog", "groups", "describe", names=[group])
    return printable(
        f"Group {group} handles {topic} in order, and has {counted(lag, 'record')} left. "
        "More partitions move keys, so new records would overtake older ones with the same key. "
        f"To keep the order: stop the producers, wait until `{describe}` shows no lag "
        "and no waiting jobs, add the partitions, and start the producers again."
    )
