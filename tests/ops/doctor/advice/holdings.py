"""What a cluster holds. The difference shows what the advice has cost, and what it left behind."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from raftlog import Admin
from raftlog.base.errors import RaftlogError
from raftlog.base.ids import BROKERS_TOPICS, JOB_TOPIC_PREFIX
from raftlog.base.state_topics import state_of
from raftlog.testing import Cluster


class Holdings(NamedTuple):
    # By a name such as `records orders` or `offsets billing`. These sets may only grow.
    items: dict[str, set[object]]
    configs: dict[tuple[tuple[int, str], str], str]  # By their owner and name.

    def lost_in(self, later: Holdings) -> set[str]:
        return {
            name
            for name, items in self.items.items()
            if name not in later.items or not items <= later.items[name]
        }

    def configs_changed_in(self, later: Holdings) -> set[str]:
        """A new topic may have any configs, and those of a deleted one go with it."""
        topics = {name.removeprefix("records ") for name in self.items.keys() ^ later.items.keys()}
        return {
            name
            for owner, name in self.configs.keys() | later.configs.keys()
            if self.configs.get((owner, name)) != later.configs.get((owner, name))
            if owner[1] not in topics and state_of(owner[1]) is None
            if not name.startswith("first.leader.epoch.")  # The controller notes deleted topics.
        }


def holdings_of(cluster: Cluster, admin: Admin) -> Holdings:
    image = cluster.run(cluster.newest_image)
    items: dict[str, set[object]] = {}
    for topic in image.topics:
        if topic not in BROKERS_TOPICS and not topic.startswith(JOB_TOPIC_PREFIX):
            records = cluster.records(topic)
            items[f"records {topic}"] = {(one.partition, one.offset, one.value) for one in records}
    for group in admin.list_groups():
        with suppress(RaftlogError):  # A share group has no commits.
            items[f"offsets {group.name}"] = set()
            items[f"offsets {group.name}"] |= set(cluster.committed(group.name).items())
    configs = {
        (owner, name): value
        for owner, values in image.configs.items()
        for name, value in values.items()
    }
    return Holdings(items, configs)
