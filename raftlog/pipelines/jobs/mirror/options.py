"""What a mirror copies, and under which names."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.ids import BROKERS_TOPICS, MIRROR_CONFIGS, MIRROR_GAPS_TOPIC, TopicName
from raftlog.clients.admin.queries.partitions import is_pattern
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.runtime.consent import Consent

INTERVAL_S_DEFAULT: Final = 5.0


@dataclass(frozen=True, kw_only=True)
class MirrorOptions(Consent):
    """The options of one mirror. `raftlog mirror --help` describes them.

    `names` has the target's name for some topics of the source. It overrides `prefix`.
    """

    patterns: tuple[str, ...]
    excluded: tuple[str, ...] = ()
    prefix: str = ""
    names: Mapping[TopicName, TopicName] = field(default_factory=dict)
    into: TopicName | None = None
    topic_configs: Mapping[str, str] = field(default_factory=dict)
    follows_configs: bool = True
    follows_deletions: bool = False
    copies_groups: bool = False
    copies_acls: bool = False
    copies_schemas: bool = False
    source_registry: str | None = None
    target_registry: str | None = None
    bytes_per_s_max: int | None = None
    interval_s: float = INTERVAL_S_DEFAULT
    until_end: bool = False

    def __post_init__(self) -> None:
        if not self.patterns or not all(self.patterns):
            raise InvalidArgument("name the topics to mirror, such as orders or 'orders.*'")
        for pattern in self.patterns:
            if pattern in BROKERS_TOPICS:
                raise InvalidArgument(f"{pattern}: internal topics can't be mirrored")
            if self.excludes(pattern) and not is_pattern(pattern):
                raise InvalidArgument(f"{pattern} is both named and excluded")
        for name in MIRROR_CONFIGS:
            if name in self.topic_configs:
                raise InvalidArgument(f"the mirror sets {name} itself")

    def matches(self, name: TopicName) -> bool:
        return matches(name, self.patterns) and not self.excludes(name)

    def excludes(self, name: TopicName) -> bool:
        """The gaps of mirrors always stay, because the target writes its own."""
        return name == MIRROR_GAPS_TOPIC or any(
            fnmatchcase(name, pattern) for pattern in self.excluded
        )

    def target_name(self, name: TopicName) -> TopicName:
        return self.into or self.names.get(name, self.prefix + name)


def matches(name: TopicName, patterns: tuple[str, ...]) -> bool:
    """True if a topic matches one of the patterns, which are like those of a shell.

    Topics such as `_schemas` belong to their cluster. So a name that begins with one or two
    underscores matches only a pattern that does, too.
    """
    return any(
        fnmatchcase(name, pattern)
        and all(name.startswith(sign) == pattern.startswith(sign) for sign in ("_", "__"))
        for pattern in patterns
    )
