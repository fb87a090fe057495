"""Gives the topics of a target the configs of their sources, without deleting records by surprise.

The history of a target is its own. Once its operator has chosen a retention, by time or by size,
neither limit of the source applies. The choice shows in three ways: the mirror has it in
`--topic-config`, it sees a limit of the target change, or it finds a target that keeps more than
its source. Otherwise a config keeps less only if the mirror sees the source change.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.client.brokers import Brokers
from raftlog.ids import TopicName

from .source import TUNING_CONFIGS, Config
from .target_topics import set_configs

POLICY: Final = "cleanup.policy"
LIMITS: Final = ("retention.ms", "retention.bytes")
UNLIMITED: Final = dict.fromkeys(LIMITS, "-1")
# A higher value keeps more records, and a negative one keeps all.
KEEPING_CONFIGS: Final = (*LIMITS, "delete.retention.ms", "min.compaction.lag.ms")
ADVICE: Final = "Choose what it keeps with --topic-config"


class TargetConfigs:
    """Follows the configs of the topics of one mirror. `overrides` are its `--topic-config`."""

    def __init__(
        self, brokers: Brokers, overrides: Mapping[str, str], say: Callable[[str], object]
    ) -> None:
        self._brokers = brokers
        self._overrides = overrides
        self._names_limit = any(key in overrides for key in LIMITS)
        self._say = say
        self._followed: dict[TopicName, Mapping[str, str]] = {}  # The values that were last set.
        # These stay the target's own choice, even if the source has the same value for a while.
        self._chosen: set[tuple[TopicName, str]] = set()

    def begin(self, name: TopicName, source: Mapping[str, str]) -> dict[str, str]:
        """Return the configs for a new topic, and forget any earlier topic of that name."""
        self._followed.pop(name, None)
        self._chosen = {each for each in self._chosen if each[0] != name}
        return {**source, **(UNLIMITED if self._names_limit else {}), **self._overrides}

    def follow(
        self, name: TopicName, *, present: Mapping[str, Config], source: Mapping[str, str]
    ) -> str | None:
        """Set the configs that differ. Return a warning, or None. Raises ClientError."""
        values = UNLIMITED | {key: config.value for key, config in present.items()}
        source = {**UNLIMITED, **source}
        own = self._own_limits(name, values, source)
        wanted = {**source, **own, **self._overrides}
        kept = self._kept(name, values, wanted, follows_source=not own)
        unset = {key: None for key in TUNING_CONFIGS if key in present and present[key].is_own}
        new_values = {**unset, **wanted, **kept}
        changed = {key: new for key, new in new_values.items() if values.get(key) != new}
        if error := set_configs(self._brokers, name, changed):
            return f"{name} does not have the configs of its source: {error}"

        is_news = any(key in changed for key in LIMITS) or not (own or name in self._followed)
        if is_news:
            whose = "has its own retention" if own else "follows the retention of its source"
            self._say(f"{name} {whose}: {_listed({key: wanted[key] for key in LIMITS})}")
        self._chosen |= {(name, key) for key in (*own, *kept)}
        self._followed[name] = wanted

        # The next mirror may not recognize a retention that no option names.
        unnamed = {} if self._names_limit else own
        differing = {
            key: source[key] for key in (*unnamed, *kept) if new_values[key] != source[key]
        }
        if not differing:
            return None
        amount = "more" if kept or _keeps_more(own, source) else "fewer"
        problem = f"{name} keeps {amount} records than its source, which has {_listed(differing)}"
        return f"{problem}. {ADVICE}"

    def follows_retention(self, name: TopicName) -> bool:
        """True if `follow` gives a topic the limits of its source."""
        return name in self._followed and self._chosen.isdisjoint((name, key) for key in LIMITS)

    def _own_limits(
        self, name: TopicName, values: Mapping[str, str], source: Mapping[str, str]
    ) -> dict[str, str]:
        """Return both limits if the target's operator has chosen one, and else none."""
        if name in self._followed and not self.follows_retention(name):
            return {key: values[key] for key in LIMITS}
        # A limit that the source has, or had at the last look, is a copy.
        last = self._followed.get(name, source)
        chosen = {key: values[key] for key in LIMITS if values[key] not in (source[key], last[key])}
        # Without a last look, a lower limit proves nothing: the source may have raised its own.
        is_seen = bool(chosen) if name in self._followed else _keeps_more(values, source)
        return UNLIMITED | chosen if is_seen or self._names_limit else {}

    def _kept(
        self,
        name: TopicName,
        values: Mapping[str, str],
        wanted: Mapping[str, str],
        *,
        follows_source: bool,
    ) -> dict[str, str]:
        """Return the values that the topic gets instead of wanted ones, which would keep less."""
        followed = self._followed.get(name, {}) if follows_source else {}
        kept = {}
        for key, new in wanted.items():
            old = values.get(key, new)
            is_copy = followed.get(key) == old and (name, key) not in self._chosen
            may_keep_less = key in self._overrides or is_copy
            if not may_keep_less and (value := keeping_most(key, old, new)) != new:
                kept[key] = value
        return kept


def _listed(configs: Mapping[str, str]) -> str:
    return ", ".join(f"{key}={value}" for key, value in configs.items())


def _keeps_more(target: Mapping[str, str], source: Mapping[str, str]) -> bool:
    return any(_amount(target[key]) > _amount(source[key]) for key in LIMITS)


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
