"""Gives the topics of a target the configs of their sources, without deleting records by surprise.

The history of a target is its own. Once its operator has chosen a retention, by time or by size,
neither limit of the source applies. A limit is chosen if `--topic-config` names it, or if it is
not the one that was copied. Otherwise a config keeps less only if a mirror sees the source change.

The config `mirror.retention` keeps this between runs: `1 MS BYTES` has the copied limits, and
`1 own` the choice, where 1 is the version. Without it, a target that keeps more has chosen.

A choice moves with its topic. The copy of a chosen retention is `1 MS BYTES SOURCE`. It follows
only that source and the topics that continue it. For any other, such as the edge of a centre that
has moved, it is the target's own.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import Final

from raftlog.base.config.successors import RETENTION_LIMITS
from raftlog.base.config.topic import keeps_every_key
from raftlog.base.ids import MIRROR_RETENTION_CONFIG, TopicName
from raftlog.base.state_topics import needed_configs
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.captured.erasure import is_ready_for_compaction
from raftlog.clients.records.identity import Origin
from raftlog.pipelines.job_state.positions import Retention
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .source import TUNING_CONFIGS, Config, SourceTopic, values_of
from .target_topics import set_configs

POLICY: Final = "cleanup.policy"
TIME_LIMIT: Final = "retention.ms"
UNLIMITED: Final = dict.fromkeys(RETENTION_LIMITS, "-1")
# A higher value keeps more records, and a negative one keeps all.
KEEPING_CONFIGS: Final = (*RETENTION_LIMITS, "delete.retention.ms", "min.compaction.lag.ms")
OWN: Final = "1 own"
COPIED: Final = re.compile(r"1 (-?\d+) (-?\d+)(?: (.+))?")
ADVICE: Final = "Choose what it keeps with --topic-config"


class TargetConfigs:
    """Follows the configs of the topics of one mirror. `overrides` are its `--topic-config`."""

    def __init__(
        self, brokers: Brokers, overrides: Mapping[str, str], say: Callable[[str], object]
    ) -> None:
        self._brokers = brokers
        self._overrides = overrides
        self._names_limit = any(key in overrides for key in RETENTION_LIMITS)
        self._say = say
        self._followed: dict[TopicName, Mapping[str, str]] = {}  # The values that were last set.
        self._own: set[TopicName] = set()  # The topics that have their own retention.
        # These stay the target's own choice, even if the source has the same value for a while.
        self._chosen: set[tuple[TopicName, str]] = set()

    def begin(self, name: TopicName, source: Mapping[str, str]) -> dict[str, str]:
        """Return the configs for a new topic, and forget any earlier topic of that name."""
        self._followed.pop(name, None)
        self._own.discard(name)
        self._chosen = {each for each in self._chosen if each[0] != name}
        return {**self._for_new_topic(source), **needed_configs(name)}

    def _for_new_topic(self, source: Mapping[str, str]) -> dict[str, str]:
        return {**source, **(UNLIMITED if self._names_limit else {}), **self._overrides_for(source)}

    def require_keeping(
        self, name: TopicName, topic: SourceTopic, values: Mapping[str, str]
    ) -> None:
        """Raise Obstacle if a shared topic deletes what the source's own copy would keep."""
        wanted = self._for_new_topic(topic.configs)
        needed, kept = Retention.of(wanted), Retention.of(values)
        changes = []
        if kept.deletes_ms is not None and needed.deletes_ms is None:
            changes.append(f"{POLICY}=delete")
        is_deleting = "delete" in values.get(POLICY, "") or bool(changes)
        needed_ms = "-1" if needed.records_ms is None else str(needed.records_ms)
        if is_deleting and _amount(values.get(TIME_LIMIT, "-1")) < _amount(needed_ms):
            changes.append(f"{TIME_LIMIT}={needed_ms}")
        if changes:
            present = (f"--topic-config {key}={values[key]}" for key in (POLICY, TIME_LIMIT))
            raise Obstacle(
                f"{name} would delete records that {topic.name} keeps. On the target, run `raftlog "
                f"topics alter {name} --config {' --config '.join(changes)}`. If that loss is "
                f"intended, add `{' '.join(present)}` to the mirror"
            )

    def _overrides_for(self, source: Mapping[str, str]) -> Mapping[str, str]:
        """A retention for all topics must not delete the current rows of a captured table."""
        is_compacted = keeps_every_key(source.get) and "delete" in source[POLICY]
        is_table = is_compacted or is_ready_for_compaction(source)
        is_spared = is_table and self._names_limit and POLICY not in self._overrides
        return {**self._overrides, **UNLIMITED} if is_spared else self._overrides

    def follow(
        self, name: TopicName, topic: SourceTopic, present: Mapping[str, Config]
    ) -> str | None:
        """Set the configs that differ. Return a warning, or None. Raises ClientError."""
        values = UNLIMITED | values_of(present)
        source = {**UNLIMITED, **topic.configs}
        own = self._own_limits(name, values, topic)
        wanted = {**source, **own, **self._overrides_for(source), **needed_configs(name)}
        kept = self._kept(name, values, wanted, follows_source=not own)
        unset = {key: None for key in TUNING_CONFIGS if key in present and present[key].is_own}
        new_values = {**unset, **wanted, **kept}
        changed = {key: new for key, new in new_values.items() if values.get(key) != new}
        limits = {key: kept.get(key, wanted[key]) for key in RETENTION_LIMITS}
        stored = OWN if own else _encode_copied(limits)
        if not own and _has_chosen(topic):
            stored += f" {topic.origin}"
        if error := self._set(name, changed, stored, values):
            return f"{name} does not have the configs of its source: {error}"

        is_news = any(key in changed for key in RETENTION_LIMITS) or not (
            own or name in self._followed
        )
        if is_news:
            whose = "has its own retention" if own else "follows the retention of its source"
            self._say(LogOnly(f"{name} {whose}: {_listed(limits)}"))
        if own:
            self._own.add(name)
        self._chosen |= {(name, key) for key in kept}
        self._followed[name] = wanted

        # A retention that no option names may be a mistake.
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
        return name in self._followed and name not in self._own

    def _set(
        self,
        name: TopicName,
        changed: Mapping[str, str | None],
        stored: str,
        values: Mapping[str, str],
    ) -> ClientError | None:
        """Change the configs and `mirror.retention` in one step, if the target knows that one."""
        if values.get(MIRROR_RETENTION_CONFIG, stored) != stored:
            both = {**changed, MIRROR_RETENTION_CONFIG: stored}
            # During an upgrade, the controller may not know it yet.
            if set_configs(self._brokers, name, both) is None:
                return None
        return set_configs(self._brokers, name, changed)

    def _own_limits(
        self, name: TopicName, values: Mapping[str, str], topic: SourceTopic
    ) -> dict[str, str]:
        """Return both limits if the target's operator has chosen one, and else none."""
        source = {**UNLIMITED, **topic.configs}
        stored = values.get(MIRROR_RETENTION_CONFIG, "")
        found = COPIED.fullmatch(stored)
        chosen_for = Origin.parse(found[3]) if found else None
        is_inherited = chosen_for is not None and not topic.continues(chosen_for)
        if name in self._own or (stored and not found) or is_inherited:
            return {key: values[key] for key in RETENTION_LIMITS}
        copied = (
            dict(zip(RETENTION_LIMITS, found.group(1, 2), strict=True))
            if found
            else self._followed.get(name)
        )
        last = copied or source
        chosen = {
            key: values[key]
            for key in RETENTION_LIMITS
            if values[key] not in (source[key], last[key])
        }
        # If the copies are unknown, a lower limit proves nothing: the source may have raised its.
        is_seen = bool(chosen) if copied else _keeps_more(values, source)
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
        if keeps_every_key(values.get) and keeps_every_key(wanted.get):
            kept.pop(POLICY, None)  # Without a retention, `delete` only allows --deletions.
        return kept


def _encode_copied(limits: Mapping[str, str]) -> str:
    return " ".join(["1", *(limits.get(key, "-1") for key in RETENTION_LIMITS)])


def _has_chosen(topic: SourceTopic) -> bool:
    """True if a source is or was a mirror topic, and its limits are not stored as mere copies."""
    return bool(topic.moves) and topic.stored_retention != _encode_copied(topic.configs)


def _listed(configs: Mapping[str, str]) -> str:
    return ", ".join(f"{key}={value}" for key, value in configs.items())


def _keeps_more(target: Mapping[str, str], source: Mapping[str, str]) -> bool:
    return any(_amount(target[key]) > _amount(source[key]) for key in RETENTION_LIMITS)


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
