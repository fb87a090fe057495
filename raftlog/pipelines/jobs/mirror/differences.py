"""Describes what the copies on a target do not have, although their sources do."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from fnmatch import fnmatchcase
from typing import Final

from raftlog.base.config.successors import with_successors
from raftlog.base.ids import (
    BROKERS_TOPICS,
    GAPS_TOPIC_PREFIX,
    JOB_TOPIC_PREFIX,
    MIRROR_CONFIGS,
    SCHEMAS_TOPIC,
    TopicName,
)
from raftlog.base.text.display import counted
from raftlog.clients.admin.queries.groups import may_list_all_groups
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .groups import MAY_BE_HIDDEN
from .options import MirrorOptions
from .source import (
    MIN_ISR,
    RECORD_CONFIGS,
    STATE_PREFIXES,
    Config,
    replica_count,
    topic_configs,
    values_of,
)
from .target_topics import existing_topics

# These name brokers of their own cluster.
THROTTLED: Final = "replication.throttled.replicas"


def other_settings(
    source: Brokers, target: Brokers, names: Mapping[TopicName, TopicName]
) -> Iterator[str]:
    """Yield the replicas and configs that the copies lack. Raises ClientError.

    `names` has the target's name of each topic. Topics with the same difference share a line.
    """
    topics: dict[str, list[TopicName]] = {}
    sources = existing_topics(source, names)
    copies = existing_topics(target, names.values())
    wanted = topic_configs(source, sources, None)
    present = topic_configs(target, copies, None)
    for name in sorted(name for name in sources if names[name] in copies):
        copy = names[name]
        texts = []
        count = replica_count(copies[copy])
        if count < (source_count := replica_count(sources[name])):
            texts.append(f"has {counted(count, 'replica')}, and its source has {source_count}")
        configs, own = wanted[name], present[copy]
        if isinstance(configs, ClientError) or isinstance(own, ClientError):
            texts.append("has configs that this user can't compare with its source's")
        elif lacking := lacking_configs(source=configs, copy=own):
            texts.append(f"does not have {', '.join(lacking)}, unlike its source")
        for text in texts:
            topics.setdefault(text, []).append(copy)
    for text, found in topics.items():
        yield f"{'each of ' if len(found) > 1 else ''}{', '.join(found)} {text}"


def positions_left_out(names: Collection[TopicName], options: MirrorOptions) -> Iterator[str]:
    """Yield the topics among `names` that jobs need on the target, as programs need groups."""
    for name in sorted(
        name for name in names if name.startswith((*STATE_PREFIXES, GAPS_TOPIC_PREFIX))
    ):
        if not options.matches(name) and not options.excludes(name):
            what = "position" if name.startswith(STATE_PREFIXES) else "accepted losses"
            yield (
                f"{name} is not copied. It has the {what} of a job: if that job is to continue "
                "on the target, add this topic to the mirror"
            )


def lacking_configs(*, source: Mapping[str, Config], copy: Mapping[str, Config]) -> list[str]:
    """Return the settings that a copy lacks. Most defaults of the source's brokers do not count."""
    expected = {
        key: value
        for key, (value, is_own) in source.items()
        if is_own or key in RECORD_CONFIGS or (key == MIN_ISR and value != "1")
        if key not in MIRROR_CONFIGS and not key.endswith(THROTTLED)
    }
    present = with_successors(values_of(copy))
    return [
        f"{key}={value}"
        for key, value in with_successors(expected).items()
        if present.get(key) != value
    ]


def left_behind(
    source: Brokers, promoted: Collection[TopicName], options: MirrorOptions
) -> Iterator[str]:
    """Yield the topics and groups that users may expect on the target. Raises ClientError."""
    # Unlike in a mirror, a pattern also matches the names that begin with an underscore.
    others = sorted(
        name
        for name in {topic.name for topic in source.metadata().topics}
        - {*promoted, *BROKERS_TOPICS}
        if any(fnmatchcase(name, pattern) for pattern in options.patterns)
        if not name.startswith(JOB_TOPIC_PREFIX)
        if not (name == SCHEMAS_TOPIC and options.copies_schemas)
    )
    if others:
        count = counted(len(others), "topic")
        yield f"this promotion did not include {count} of the source: {', '.join(others)}"
    if not may_list_all_groups(source):
        yield f"groups may be missing: {MAY_BE_HIDDEN}"
