"""PURE checks of settings that conflict with each other, with the replicas, or between brokers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

from raftlog.base.dead_letters import ENABLE
from raftlog.base.grouping import grouped
from raftlog.base.ids import (
    AUTO_REPLICATION,
    GAPS_TOPIC_PREFIX,
    GROUP_METADATA_TOPIC,
    JOB_TOPIC_PREFIX,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
    REPLICATION_MAX,
    TRANSACTION_STATE_TOPIC,
)
from raftlog.base.state_topics import lacking_configs, state_of
from raftlog.base.text.display import duration_text, iso_time, size_text
from raftlog.base.text.shell import KAFKA_START, Word, shell_command, with_options
from raftlog.node.core.metadata.configs import UNCHOSEN, names_of

from ..facts import Facts, Setting
from ..findings import Finding, Fix, Level, listed, some, verb
from .deletions import deletion_command, deletion_text
from .nodes import start_command
from .replicas import INTERNAL, arguments, replica_counts, replicas_wanted
from .versions import is_upgrading

# These settings should be the same on all brokers. Otherwise the result of a request depends on
# which broker answers, leads or coordinates.
SHARED_SETTINGS: Final = (
    "auto.create.topics.enable",
    "default.replication.factor",
    AUTO_REPLICATION,
    "num.partitions",
    "min.insync.replicas",
    "unclean.leader.election.enable",
    "log.cleanup.policy",
    "log.retention.bytes",
    "log.retention.ms",
    "log.retention.minutes",
    "log.retention.hours",
    "log.segment.bytes",
    "log.roll.ms",
    "log.roll.hours",
    "log.message.timestamp.type",
    "message.max.bytes",
    "compression.type",
    "offsets.topic.replication.factor",
    "offsets.retention.minutes",
    "group.max.session.timeout.ms",
    "group.min.session.timeout.ms",
    "transaction.state.log.replication.factor",
    "transaction.state.log.min.isr",
    "transaction.max.timeout.ms",
    "auto.leader.rebalance.enable",
    "replica.lag.time.max.ms",
    "authorizer.class.name",
    "allow.everyone.if.no.acl.found",
    "super.users",
    "log.flush.interval.messages",
    "log.flush.interval.ms",
    "schema.registry.acls.enable",
    "log.remote.storage.enable",
)
TOPIC_SETTINGS: Final = (
    "cleanup.policy",
    "retention.ms",
    "retention.bytes",
    "delete.retention.ms",
    "segment.ms",
    "min.compaction.lag.ms",
    "max.compaction.lag.ms",
    "segment.bytes",
    "min.insync.replicas",
    "unclean.leader.election.enable",
    "remote.storage.enable",
    "local.retention.ms",
    "local.retention.bytes",
    "flush.messages",
    "max.message.bytes",
    "min.cleanable.dirty.ratio",
    ENABLE,
    MIRROR_SOURCE_CONFIG,
    MIRROR_STOP_CONFIG,
)
TOPIC: Final = "topic"  # The source of a value that was set for this topic.
# The settings by which Kafka creates its internal topics when they are first needed.
INTERNAL_FACTORS: Final = {
    GROUP_METADATA_TOPIC: ("offsets.topic.replication.factor", "no consumer group can work"),
    TRANSACTION_STATE_TOPIC: (
        "transaction.state.log.replication.factor",
        "no transaction can begin",
    ),
}


def check_durability(facts: Facts) -> Iterator[Finding]:
    """Report topics whose min.insync.replicas requires all replicas to be in sync.

    That is also so if the setting is higher than the number of replicas, because Kafka caps it.
    """
    found: dict[tuple[int, int], list[str]] = defaultdict(list)
    for topic, count in replica_counts(facts).items():
        wanted = int(facts.topic_setting(topic, "min.insync.replicas") or 1)
        is_reported = topic in INTERNAL and count < replicas_wanted(facts)
        if wanted >= count > 1 and not is_reported:
            found[wanted, count].append(topic)
    for (wanted, count), topics in sorted(found.items(), reverse=True):
        enough = Fix(
            for_topics("reassign", topics, "--replication-factor", wanted + 1, "--execute"),
            "adds replicas",
        )
        yield Finding(
            Level.WARNING,
            (
                f"{some(topics, 'topic')} {verb(len(topics), 'has', 'have')} {count} replicas, "
                f"and min.insync.replicas is {wanted}"
            ),
            (
                "As soon as one broker is down, "
                f"{verb(len(topics), 'it refuses', 'they refuse')} writes with acks=all."
            ),
            (
                *((enough,) if wanted < facts.machine_count(facts.live) else ()),
                _minimum(topics, count - 1),
            ),
            tuple(topics),
        )


def _minimum(topics: list[str], value: int) -> Fix:
    return Fix(for_topics("alter", topics, "--config", f"min.insync.replicas={value}"))


def for_topics(command: str, topics: list[str], *options: Word) -> str:
    return shell_command("raftlog", "topics", command, *with_options(arguments(topics), *options))


def check_unclean(facts: Facts) -> Iterator[Finding]:
    """Report topics that allow unclean elections although min.insync.replicas is above 1."""
    topics = [
        topic
        for topic in sorted(facts.topic_settings or {})
        if not topic.startswith((JOB_TOPIC_PREFIX, GAPS_TOPIC_PREFIX))
        and facts.topic_setting(topic, "unclean.leader.election.enable") == "true"
        and int(facts.topic_setting(topic, "min.insync.replicas") or 1) > 1
    ]
    if topics:
        yield Finding(
            Level.WARNING,
            (
                f"{some(topics, 'topic')} may lose acknowledged records: "
                "unclean.leader.election.enable is true"
            ),
            (
                "min.insync.replicas asks for safety, "
                "but a replica that is not in sync may still become the leader."
            ),
            tuple(_clean_elections(facts, topics)),
            tuple(topics),
        )


def check_state_topics(facts: Facts) -> Iterator[Finding]:
    """Report topics that hold state, but whose configs let the cluster delete it."""
    for topic, settings in sorted((facts.topic_settings or {}).items()):
        state = state_of(topic)
        lacking = lacking_configs(topic, {name: each.value for name, each in settings.items()})
        if state is None or not lacking:
            continue
        present = listed(f"{name}={settings[name].value}" for name in lacking)
        options = [word for name in lacking for word in ("--config", f"{name}={lacking[name]}")]
        yield Finding(
            Level.PROBLEM,
            f"topic {topic} holds {state.holds}, but it has {present}",
            f"With that, the cluster may delete records that are still needed. Then {state.loss}.",
            (Fix(for_topics("alter", [topic], *options)),),
            (topic,),
        )


def _clean_elections(facts: Facts, topics: list[str]) -> Iterator[Fix]:
    name = "unclean.leader.election.enable"
    own = [each for each in topics if (facts.topic_settings or {})[each][name].source == TOPIC]
    if own:
        yield Fix(for_topics("alter", own, "--config", f"{name}=false"))
    if own != topics:
        command = shell_command("raftlog", "configs", "set", "broker", "default", f"{name}=false")
        yield Fix(command, "also for new topics")


def check_retention(facts: Facts) -> Iterator[Finding]:
    """Report topics that keep more than their retention says."""
    yield from _blocked_by_future(facts)
    yield from _large_segments(facts)


def _blocked_by_future(facts: Facts) -> Iterator[Finding]:
    records = facts.future_records or {}
    for topic, names in grouped((name.topic, name) for name in sorted(records)).items():
        first = names[0]
        offset, timestamp_ms, *_ = records[first]
        options = ("--partition", str(first.partition), "--offset", str(offset))
        ranges = {name: records[name].blocking for name in names}
        emptied_count = sum(records[name].is_all for name in names)
        when = "once the records of those segments may go"
        if emptied_count:  # A new record would keep the active segment, and with it the timestamp.
            when += ", and with the producers stopped until the next retention check"
        effect = deletion_text(facts, topic, ranges, emptied_count=emptied_count)
        yield Finding(
            Level.WARNING,
            f"a timestamp in the future blocks the retention of {some(names, 'partition')}: "
            f"offset {offset} of {first} has the time {iso_time(timestamp_ms)}",
            "Until that time has expired, retention.ms deletes neither its segment nor any later "
            "one, but retention.bytes does. Correct the producer's clock or unit: timestamps are "
            "in milliseconds.",
            (
                Fix(
                    shell_command("raftlog", "consume", *options, "--count", "1", names=[topic]),
                    "shows the record",
                ),
                Fix(deletion_command(topic, ranges), f"{when}: {effect}"),
            ),
            tuple(map(str, names)),
        )


def _large_segments(facts: Facts) -> Iterator[Finding]:
    """Report topics whose segments exceed their own retention. Only whole segments are deleted."""
    for retention, segment, text in (
        ("retention.bytes", "segment.bytes", size_text),
        ("retention.ms", "segment.ms", _time_text),
    ):
        late: dict[tuple[int, int], list[str]] = defaultdict(list)
        for topic, settings in sorted((facts.topic_settings or {}).items()):
            kept = settings.get(retention)
            rolled = settings.get(segment)
            deletes = "delete" in (facts.topic_setting(topic, "cleanup.policy") or "")
            if kept is None or rolled is None or not deletes:
                continue
            # A short time with the default segments is ordinary: Kafka Streams sets it for each
            # window store. A limit in bytes protects a disk, so it must hold.
            if segment == "segment.ms" and rolled.source != TOPIC:
                continue
            can_shrink = _smaller(segment, int(kept.value)) < int(rolled.value)
            if kept.source == TOPIC and 0 <= int(kept.value) < int(rolled.value) and can_shrink:
                late[int(kept.value), int(rolled.value)].append(topic)
        for (kept_value, rolled_value), topics in sorted(late.items()):
            yield Finding(
                Level.WARNING,
                (
                    f"{some(topics, 'topic')} may keep {text(rolled_value)} more than "
                    f"{retention}, which is {text(kept_value)}"
                ),
                (
                    "Only whole segments are deleted, "
                    f"and one may grow to {text(rolled_value)} ({segment}) before the next begins."
                ),
                (
                    Fix(
                        for_topics(
                            "alter",
                            topics,
                            "--config",
                            f"{segment}={_smaller(segment, kept_value)}",
                        )
                    ),
                ),
                tuple(topics),
            )


def _time_text(time_ms: float) -> str:
    return duration_text(time_ms / 1000)


def _smaller(segment: str, retention: int) -> int:
    """Return a segment size or time that suits a retention: a quarter of it.

    Kafka does not allow less than 1 MiB.
    """
    return max(retention // 4, 1024 * 1024 if segment == "segment.bytes" else 1)


def check_brokers_agree(facts: Facts) -> Iterator[Finding]:
    """Report settings that differ between brokers, but should be the same."""
    brokers = {
        node: _without_stored_defaults(settings)
        for node, settings in sorted((facts.broker_settings or {}).items())
        if settings
    }
    for name in SHARED_SETTINGS:
        values = {node: settings[name] for node, settings in brokers.items() if name in settings}
        counts = Counter(setting.value for setting in values.values())
        if len(counts) < 2:
            continue
        if is_upgrading(facts) and all(each.source == "default" for each in values.values()):
            continue  # Only the releases' defaults differ, and the upgrade ends that.
        # In a tie, prefer the default. The other value might delete records on all brokers.
        usual = max(
            values.values(), key=lambda each: (counts[each.value], each.source == "default")
        ).value
        odd = {node: setting for node, setting in values.items() if setting.value != usual}
        differing = listed(
            f"{setting.value or 'empty'} on broker {node}" for node, setting in odd.items()
        )
        yield Finding(
            Level.WARNING,
            f"brokers have different values of {name}: it is {differing}, "
            f"and {usual or 'empty'} on the {verb(len(values) - len(odd), 'other', 'others')}",
            "What clients get depends on which broker answers or leads.",
            tuple(_agree(facts, name, usual, node, setting) for node, setting in odd.items()),
            tuple(f"broker {node}" for node in odd),
        )


def _without_stored_defaults(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """Drop the defaults that the controller stores, and the settings that these override.

    Only Kafka and earlier releases show them, and they then act like this release.
    """
    stored = (name for name, each in settings.items() if UNCHOSEN.get(name) == each.value)
    dropped = {synonym for name in stored for synonym in names_of(name)}
    return {name: each for name, each in settings.items() if name not in dropped}


def _agree(facts: Facts, name: str, value: str, node: int, setting: Setting) -> Fix:
    if setting.source == "broker":
        return Fix(shell_command("raftlog", "configs", "unset", "broker", node, name))
    if not value:
        return Fix(
            start_command(facts, of_machine=node in facts.machines),
            f"restarts broker {node}; first stop it, and remove {name} from its settings",
        )
    if not setting.is_fixed:
        return Fix(
            shell_command("raftlog", "configs", "set", "broker", "default", f"{name}={value}"),
            "for all brokers",
        )
    if node in facts.machines:
        effect = (
            f"restarts the machine of broker {node} with it; change the files of its brokers, "
            "or its container, too"
        )
        return Fix(_start_with(facts, f"{name}={value}", of_machine=True), effect)
    return Fix(
        _start_with(facts, f"{name}={value}"),
        f"restarts broker {node} with it; change its FILE, too",
    )


def _start_with(facts: Facts, setting: str, *, of_machine: bool = False) -> str:
    if facts.is_raftlog:
        return shell_command(
            "raftlog", "start", "-c", "DIR" if of_machine else "FILE", "--set", setting
        )
    return shell_command(KAFKA_START, "FILE", "--override", setting)


def check_defaults(facts: Facts) -> Iterator[Finding]:
    """Report defaults with which new topics can't be created, or get too few replicas."""
    brokers = [settings for settings in (facts.broker_settings or {}).values() if settings]
    if not brokers or facts.brokers is None:
        return
    settings = brokers[0]
    count = facts.machine_count([*facts.brokers, *facts.unlisted])
    factor = _default_factor(settings, count)
    minimum = _number(settings, "min.insync.replicas")
    if factor > count:
        yield _too_many(
            facts,
            "default.replication.factor",
            factor,
            "topics can only be created with an own number of replicas",
        )
    elif minimum > factor > 0 and count > 1:
        yield Finding(
            Level.WARNING,
            (
                f"new topics get {factor} {verb(factor, 'replica', 'replicas')}, "
                f"and min.insync.replicas is {minimum}"
            ),
            "Their records are on fewer brokers than the setting asks for.",
            (_restart(facts, "default.replication.factor", min(minimum + 1, count)),),
        )
    existing = {partition.name.topic for partition in facts.partitions or ()}
    for topic, (name, effect) in INTERNAL_FACTORS.items():
        # raftlog lowers the factor to the number of brokers, so this affects only Kafka.
        if not facts.is_raftlog and topic not in existing and _number(settings, name) > count:
            yield _too_many(facts, name, _number(settings, name), effect)


def _default_factor(settings: Mapping[str, Setting], machine_count: int) -> int:
    """Return the number of replicas of a new topic, or 0 if the broker does not tell it."""
    factor = _number(settings, "default.replication.factor")
    if not _overrides_factor(settings):
        return factor
    return max(factor, min(machine_count, REPLICATION_MAX))


def _overrides_factor(settings: Mapping[str, Setting]) -> bool:
    """True if `auto.replication.factor` was turned on by name, and so overrides a lower factor."""
    return (
        bool(_number(settings, AUTO_REPLICATION)) and settings[AUTO_REPLICATION].source != "default"
    )


def replication_notes(facts: Facts) -> list[str]:
    """Name the defaults that suit a smaller cluster. The owner may have chosen them."""
    settings = next(filter(None, (facts.broker_settings or {}).values()), {})
    count = min(facts.machine_count(facts.brokers or ()), REPLICATION_MAX)
    factor = _default_factor(settings, count)
    command = "raftlog configs set broker default"
    is_chosen = factor > 0 and settings["default.replication.factor"].source != "default"
    if 0 < factor < count and (is_chosen or not _number(settings, AUTO_REPLICATION)):
        fix = "raise it in the file of each node"
        if AUTO_REPLICATION in settings:
            fix = f"`{command} {AUTO_REPLICATION}=1` lets it follow the machines"
        return [
            f"new topics could have {count} replicas, "
            f"but default.replication.factor is {factor}: {fix}"
        ]
    has_grown = _number(settings, AUTO_REPLICATION) and factor == count == REPLICATION_MAX
    if has_grown and _number(settings, "min.insync.replicas") == 1:
        return [
            "a single replica may acknowledge records: when no topic has just two replicas, "
            f"run `{command} min.insync.replicas=2`"
        ]
    return []


def _too_many(facts: Facts, name: str, factor: int, effect: str) -> Finding:
    count = facts.machine_count(facts.brokers or ())
    unit = "broker" if count == len(facts.brokers or ()) else "machine"
    return Finding(
        Level.WARNING,
        (
            f"{effect}: {name} is {factor}, "
            f"and there {verb(count, 'is', 'are')} {count} {verb(count, unit, unit + 's')}"
        ),
        f"Each replica needs a {unit} of its own.",
        (_restart(facts, name, min(count, 3)),),
    )


def _restart(facts: Facts, name: str, value: int) -> Fix:
    if facts.machines:
        effect = (
            "restarts a machine with it; do this on each, and change the files of its brokers, "
            "or their containers, too"
        )
        return Fix(_start_with(facts, f"{name}={value}", of_machine=True), effect)
    return Fix(
        _start_with(facts, f"{name}={value}"),
        "restarts a broker with it; do this on each, and change its FILE, too",
    )


def _number(settings: Mapping[str, Setting], name: str) -> int:
    found = settings.get(name)
    return int(found.value) if found is not None and found.value else 0
