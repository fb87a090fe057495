"""Gives the topics of a target the configs of their sources, without deleting records by surprise.

A target that keeps more than its source may do so on purpose: an earlier run had `--topic-config`,
or someone has changed the topic. So the mirror makes it keep less only when it is told to, or when
it sees the source change from the value that the target has.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

from raftlog.client.brokers import Brokers
from raftlog.ids import TopicName

from .source import TUNING_CONFIGS, Config
from .target_topics import set_configs

POLICY: Final = "cleanup.policy"
# A higher value keeps more records, and a negative one keeps all.
KEEPING_CONFIGS: Final = (
    "retention.ms",
    "retention.bytes",
    "delete.retention.ms",
    "min.compaction.lag.ms",
)


class TargetConfigs:
    """Follows the configs of the topics of one mirror. `overrides` are its `--topic-config`."""

    def __init__(self, brokers: Brokers, overrides: Mapping[str, str]) -> None:
        self._brokers = brokers
        self._overrides = overrides
        self._followed: dict[TopicName, Mapping[str, str]] = {}  # The last `wanted` of each topic.
        # These stay the target's own choice, even if the source has the same value for a while.
        self._chosen: set[tuple[TopicName, str]] = set()

    def follow(
        self, name: TopicName, *, present: Mapping[str, Config], wanted: Mapping[str, str]
    ) -> str | None:
        """Set the configs that differ. Return a warning, or None. Raises ClientError."""
        values = {key: config.value for key, config in present.items()}
        kept = self._kept(name, values, wanted)
        unset = {key: None for key in TUNING_CONFIGS if key in present and present[key].is_own}
        new_values = {**unset, **wanted, **kept}
        changed = {key: new for key, new in new_values.items() if values.get(key) != new}
        if problem := set_configs(self._brokers, name, changed):
            return f"{name} does not have the configs of its source: {problem}"
        self._chosen |= {(name, key) for key in kept}
        self._followed[name] = {
            key: value for key, value in wanted.items() if (name, key) not in self._chosen
        }
        if not kept:
            return None
        differences = ", ".join(f"{key}={wanted[key]}" for key in kept)
        return (
            f"{name} keeps more records than its source, which has {differences}. "
            "Choose what it keeps with --topic-config"
        )

    def _kept(
        self, name: TopicName, values: Mapping[str, str], wanted: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the values that the topic gets instead of wanted ones, which would keep less."""
        followed = self._followed.get(name, {})
        kept = {}
        for key, new in wanted.items():
            old = values.get(key, new)
            may_keep_less = key in self._overrides or followed.get(key) == old
            if not may_keep_less and (value := keeping_most(key, old, new)) != new:
                kept[key] = value
        return kept


def keeping_most(key: str, old: str, new: str) -> str:
    """Return `new`, or else a value of this config that keeps all that `old` and `new` keep."""
    if key == POLICY:
        old_policies = {each.strip() for each in old.split(",")}
        return ",".join(each for each in new.split(",") if each.strip() in old_policies)
    if key in KEEPING_CONFIGS and _amount(old) > _amount(new):
        return old
    return new


def _amount(value: str) -> float:
    return math.inf if int(value) < 0 else int(value)
