"""Ends a mirror, and opens its topics for producers.

A planned promotion loses and repeats nothing, if the clients of the source have stopped:

1. Refuse while a transaction is open, or a group of the topics has members.
2. Copy what is missing. A mirror that is running meanwhile does no harm.
3. Refuse if the source has changed since step 1.
4. Copy the offsets of the groups a last time.
5. Remove `mirror.source` from the topics.
6. Look at the source again, because nothing keeps a forgotten client from writing there.

Until step 5, the topics are still mirrors. After step 4, the copied group offsets only move
forward: see groups.py. After an interruption, a second call promotes the remaining topics.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftlog.admin.queries.configs import (
    DELETE,
    RESOURCE_TYPES,
    SET,
    TOPIC,
    Change,
    Resource,
    alter_configs,
)
from raftlog.admin.queries.groups import SHARE, committed_by_name, describe_groups, list_groups
from raftlog.client.brokers import Brokers
from raftlog.client.errors import ClientError, InvalidArgument
from raftlog.client.session import RETRY_PAUSE_S
from raftlog.codes import ApiKey
from raftlog.ids import (
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_SOURCE_CONFIG,
    GroupId,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.jobs.identity import Origin
from raftlog.jobs.work import OnReport, WorkReport
from raftlog.records.text.lines import Consumed
from raftlog.text.display import counted, iso_time

from .groups import Ends, copy_for_good, forget_deleted, groups_of, groups_with_members
from .last_records import last_records
from .mirror import Mirror
from .options import MirrorOptions, matches
from .same_offsets import closed_moves
from .source import (
    Bounds,
    asking,
    bounds_in,
    cluster_id_of,
    describe_topics,
    name_open_transaction,
    topic_configs,
)
from .target_configs import POLICY
from .topics import wall_ms

# The source must not change for this long before a promotion, and it is watched as long after it.
QUIET_S: Final = 2.0
NAMED_MAX: Final = 5


@dataclass(frozen=True, kw_only=True)
class Promotion:
    """The result of a promotion.

    `ends` has the offset at which new records begin in each partition of the target. `missing` says
    what the target lacks or may lack, and `notes` what else the operator should know.
    """

    ends: Mapping[TopicPartition, Offset]
    groups: tuple[GroupId, ...] = ()
    missing: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()

    @property
    def topics(self) -> list[TopicName]:
        return sorted({key.topic for key in self.ends})


class _Activity(NamedTuple):
    """All that clients can change in the mirrored topics of the source."""

    bounds: Mapping[TopicPartition, Bounds]
    groups: Mapping[GroupId, Mapping[TopicPartition, Offset]]


def promote(
    source: Brokers,
    target: Brokers,
    options: MirrorOptions,
    *,
    say: Callable[[str], object],
    report: OnReport,
) -> Promotion:
    """Promote the mirrors of the source's topics that match. Raises ClientError."""
    with asking("source"):
        cluster_id = cluster_id_of(source)
    mirrors = _mirrors(target, options, cluster_id=cluster_id)
    names = {origin.topic: name for name, origin in mirrors.items()}
    if len(names) < len(mirrors):
        raise InvalidArgument("the target has two mirrors of one topic; name the one to promote")
    before = _activity(source, names)
    seen_s = time.monotonic()
    _refuse_clients(source, target, before, names)

    catching_up = replace(
        options, patterns=tuple(names), names=names, until_end=True, follows_configs=False
    )
    mirror = Mirror(source.session, target.session, catching_up, say=lambda _text: None)
    warnings: dict[str, None] = {}

    def note(progress: WorkReport) -> None:
        warnings.clear()
        warnings.update(dict.fromkeys(progress.warnings))
        report(progress)

    mirror.run(lambda: False, note)
    time.sleep(max(seen_s + QUIET_S - time.monotonic(), 0))
    ends = _require_same_ends(source, target, before, names)

    removed = forget_deleted(source, target, ends)
    for group in before.groups:
        copy_for_good(source, target, group, ends)
    ahead = list(_groups_ahead(target, before, ends))
    _open_topics(target, mirrors)
    say(f"promoted {counted(len(mirrors), 'topic')}; watching the source for {QUIET_S:g} s")

    time.sleep(QUIET_S)
    try:
        missing = tuple(_changes(before, _activity(source, names)))
        notes = (*_other_policies(source, target, names), *_not_copied(source, names, options))
    except ClientError as error:
        missing = (f"the source could not be checked again: {error}",)
        notes = ()
    return Promotion(
        ends=dict(ends.values()),
        groups=tuple(sorted(before.groups)),
        missing=missing,
        notes=(*warnings, *removed, *ahead, *notes),
    )


def promote_by_force(
    target: Brokers, options: MirrorOptions, *, confirm: Callable[[Promotion], object]
) -> Promotion:
    """Promote mirror topics without their source. Raises ClientError.

    `confirm` gets the expected result first, and raises an exception to cancel the promotion.
    """
    mirrors = _mirrors(target, options, cluster_id=None)
    if len({origin.cluster_id for origin in mirrors.values()}) > 1:
        raise InvalidArgument(
            f"these are mirrors of several clusters: {', '.join(sorted(mirrors))}; "
            "name those of one cluster"
        )
    confirm(_forced(target, mirrors))
    if options.copies_schemas:
        from .schemas import end_imports

        end_imports(target.session, options, mirrors)
    _open_topics(target, mirrors)
    return _forced(target, mirrors)


def _mirrors(
    target: Brokers, options: MirrorOptions, *, cluster_id: str | None
) -> dict[TopicName, Origin]:
    """Return the mirror topics that match. Raises ClientError.

    A pattern that matches no name on the target stands for names on the source.
    """
    with asking("target"):
        topics = describe_topics(target, lambda _name: True)
    origins = {}
    for name, topic in topics.items():
        if isinstance(topic, ClientError):
            continue  # Without the right to see its configs, it can't be promoted either.
        origin = topic.mirrored_from
        if origin is not None and cluster_id in (None, origin.cluster_id):
            origins[name] = origin
    of_source_names = tuple(
        pattern
        for pattern in options.patterns
        if not any(matches(name, (pattern,)) for name in topics)
    )
    found = {
        name: origin
        for name, origin in origins.items()
        if options.patterns == ("*",)
        or options.matches(name)
        or matches(origin.topic, of_source_names)
    }
    if not found:
        of_source = "" if cluster_id is None else " of this source"
        raise ClientError(f"the target has no such mirror topic{of_source}, or it is promoted")
    return found


def _required_bounds(
    brokers: Brokers, topics: Collection[TopicName]
) -> dict[TopicPartition, Bounds]:
    partitions = list(brokers.leaders(topics))
    for name in set(topics) - {key.topic for key in partitions}:
        raise ClientError(f"there is no topic {name}; --force promotes its mirror as it is")
    found = {}
    for key, bounds in bounds_in(brokers, partitions, retry_s=brokers.retry_s).items():
        if isinstance(bounds, ClientError):
            raise ClientError(f"{key}: {bounds}")
        found[key] = bounds
    return found


def _activity(source: Brokers, topics: Collection[TopicName]) -> _Activity:
    with asking("source"):
        bounds = _required_bounds(source, topics)
        return _Activity(bounds, groups_of(source, bounds))


def _refuse_clients(
    source: Brokers, target: Brokers, activity: _Activity, topics: Collection[TopicName]
) -> None:
    """Raise ClientError if a transaction is open, or a group of the topics has members."""
    held = [key for key, each in activity.bounds.items() if each.stable_end < each.end]
    # A transaction is named once, although it may be open in many partitions.
    places = {name_open_transaction(source, key): key for key in held[:NAMED_MAX]}
    problems = [f"{transaction} is open in {key}" for transaction, key in places.items()]
    with asking("source"):
        busy = describe_groups(source, sorted(groups_with_members(source)))
    for name, group in busy.items():
        read = {key.topic for member in group.members for key in member.assigned}
        if group.members and (name in activity.groups or not read.isdisjoint(topics)):
            problems.append(f"the group {name} has members on the source")
    with asking("target"):
        problems += (
            f"the group {name} has members on the target"
            for name in sorted(groups_with_members(target) & activity.groups.keys())
        )
    _refuse(problems)


def _refuse(problems: list[str]) -> None:
    if problems:
        more = f"; and {len(problems) - NAMED_MAX} more" if len(problems) > NAMED_MAX else ""
        raise ClientError(
            f"nothing was promoted: {'; '.join(problems[:NAMED_MAX])}{more}. "
            "Stop these clients, and try again"
        )


def _changes(before: _Activity, after: _Activity) -> Iterator[str]:
    for key, bounds in after.bounds.items():
        end_offset = before.bounds[key].end if key in before.bounds else 0
        if bounds.end != end_offset:
            yield f"the end of {key} on the source has moved from {end_offset} to {bounds.end}"
    for name, offsets in after.groups.items():
        if offsets != before.groups.get(name):
            yield f"the group {name} has committed new offsets on the source"


def _require_same_ends(
    source: Brokers, target: Brokers, before: _Activity, names: Mapping[TopicName, TopicName]
) -> Ends:
    """Return the target's ends. Raises ClientError if the source has changed or ends elsewhere."""
    now = _activity(source, names)
    _refuse(list(_changes(before, now)))
    _refuse_clients(source, target, now, names)
    with asking("target"):
        copied = _required_bounds(target, names.values())
    ends = {}
    for key, bounds in now.bounds.items():
        target_key = TopicPartition(names[key.topic], key.partition)
        if target_key not in copied or copied[target_key].end != bounds.end:
            raise ClientError(f"nothing was promoted: {key} is not copied to its end; try again")
        ends[key] = target_key, bounds.end
    return ends


def _groups_ahead(target: Brokers, activity: _Activity, ends: Ends) -> Iterator[str]:
    """Yield the groups that will skip records, because they have committed on the target."""
    with asking("target"):
        present = committed_by_name(target, list(activity.groups))
    for name, offsets in activity.groups.items():
        for key, offset in offsets.items():
            target_key, _ = ends[key]
            if (found := present.get(name, {}).get(target_key, 0)) > offset:
                yield (
                    f"the group {name} keeps {target_key} at offset {found} on the target, and at "
                    f"{offset} on the source. Reset it, unless it has handled the records between"
                )
                break


def _open_topics(target: Brokers, topics: Collection[TopicName]) -> None:
    """Remove `mirror.source`, and wait until the brokers know it. Raises ClientError."""
    changes = [
        Change(MIRROR_SOURCE_CONFIG, DELETE, None),
        # This config stays, and tells a running mirror that the topic was promoted.
        Change(MIRROR_CAUGHT_UP_CONFIG, SET, str(wall_ms())),
    ]
    moves = closed_moves(target, topics)
    outcomes = alter_configs(
        target, {Resource(TOPIC, name): changes + moves[name] for name in topics}
    )
    for resource, error in outcomes.items():
        if error is not None:
            raise ClientError(f"target: {resource} may not be promoted: {error}; try again")

    # A producer does not retry the refusal of a leader that still sees a mirror topic.
    deadline_s = time.monotonic() + target.timeout_s
    while _is_still_mirror(target, topics) and time.monotonic() < deadline_s:
        time.sleep(RETRY_PAUSE_S)


def _is_still_mirror(target: Brokers, topics: Collection[TopicName]) -> bool:
    """True unless all live brokers have answered that none of the topics is a mirror."""
    resources = [
        {
            "resource_type": RESOURCE_TYPES[TOPIC],
            "resource_name": name,
            "configuration_keys": [MIRROR_SOURCE_CONFIG],
        }
        for name in topics
    ]
    try:
        answers = [
            target.ask(ApiKey.DESCRIBE_CONFIGS, {"resources": resources}, node_id=node_id)
            for node_id in target.node_ids()
        ]
    except ClientError:
        return True
    results = (result for answer in answers for result in answer.results)
    return any(config.value for result in results for config in result.configs)


def _other_policies(
    source: Brokers, target: Brokers, names: Mapping[TopicName, TopicName]
) -> Iterator[str]:
    """Yield the topics that are cleaned in another way than their sources. Raises ClientError."""
    wanted = _policies(source, names)
    present = _policies(target, names.values())
    for name, policy in wanted.items():
        if present.get(names[name], policy) != policy:
            yield f"{names[name]} does not have {POLICY}={policy}, unlike its source"


def _policies(brokers: Brokers, topics: Collection[TopicName]) -> dict[TopicName, str]:
    return {
        name: configs[POLICY].value
        for name, configs in topic_configs(brokers, topics, [POLICY]).items()
        if not isinstance(configs, ClientError) and POLICY in configs
    }


def _not_copied(
    source: Brokers, promoted: Collection[TopicName], options: MirrorOptions
) -> Iterator[str]:
    """Yield what the source has that users may expect on the target. Raises ClientError."""
    names = [topic.name for topic in source.metadata().topics]
    others = sorted(
        name for name in names if matches(name, options.patterns) and name not in promoted
    )
    if others:
        listed = ", ".join(others[:NAMED_MAX]) + (", …" if len(others) > NAMED_MAX else "")
        count = counted(len(others), "topic")
        yield f"this promotion did not include {count} of the source: {listed}"
    for group in list_groups(source):
        if group.type == SHARE:
            yield (
                f"the share group {group.name} is not copied; set its start on the target, "
                "or its workers repeat or skip jobs"
            )


def _forced(target: Brokers, topics: Collection[TopicName]) -> Promotion:
    """Return what the target has, and what a forced promotion may lose."""
    with asking("target"):
        bounds = _required_bounds(target, topics)
        records = last_records(
            target, {key: range(each.start, each.end) for key, each in bounds.items()}
        )
    missing = []
    for key in sorted(bounds):
        last = records[key]
        newest = ""
        if isinstance(last, Consumed) and last.timestamp_ms is not None:
            newest = f"; its last record is from {iso_time(last.timestamp_ms)}"
        missing.append(f"{key} lacks what the source had from offset {bounds[key].end} on{newest}")
    notes = (
        "a transaction may be here with its records in only some of its partitions",
        "groups may be some seconds behind, and then read records again",
        "share groups are not copied: raftlog.work runs all jobs again, and dead letters are "
        "open again; before you start workers, see `raftlog docs standby-site`",
        "new records take offsets that may mean other records on the source",
    )
    ends = {key: each.end for key, each in bounds.items()}
    return Promotion(ends=ends, missing=tuple(missing), notes=notes)
