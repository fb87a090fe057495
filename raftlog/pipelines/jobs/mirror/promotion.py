"""Ends a mirror, and opens its topics for producers.

A planned promotion loses and repeats nothing, if the clients of the source have stopped:

1. Refuse while a transaction is open, or a group of the topics has members.
2. Copy what is missing. A mirror that is running meanwhile does no harm.
3. Refuse if the source has changed since step 1.
4. Copy the groups a last time. If a queue would repeat or skip jobs, say so.
5. Remove `mirror.source` from the topics.
6. Look at the source again, because nothing keeps a forgotten client from writing there.

Until step 5, the topics are still mirrors. A running mirror does not undo step 4: see
groups.py. After an interruption, a second call promotes the remaining topics.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.ids import (
    GROUP_METADATA_TOPIC,
    MIRROR_CAUGHT_UP_CONFIG,
    MIRROR_MARK,
    MIRROR_SOURCE_CONFIG,
    GroupId,
    Offset,
    TopicName,
    TopicPartition,
)
from raftlog.base.text.display import counted, iso_time, offsets_text
from raftlog.base.text.resemblance import resembled
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.configs import (
    DELETE,
    RESOURCE_TYPES,
    SET,
    TOPIC,
    Change,
    Resource,
    alter_configs,
)
from raftlog.clients.admin.queries.groups import (
    WITHOUT_MEMBERS,
    committed_by_name,
    describe_groups,
    list_groups,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, Refused, Unreachable
from raftlog.clients.connection.session import RETRY_PAUSE_S
from raftlog.clients.records.identity import Origin
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.jobs.runtime.exclusions import matching_nothing, refusal_of
from raftlog.pipelines.jobs.runtime.work import OnReport, PossibleLoss, WorkReport

from .differences import left_behind, other_settings
from .groups import (
    Commits,
    copy_group,
    forget_deleted,
    hidden_text,
    read_groups,
    remove_marks,
)
from .last_records import last_records
from .mirror import Mirror, copy_within
from .old_copies import PREFIX, is_side_topic, set_aside
from .options import MirrorOptions, matches
from .queues import Queues, copy_queues, jobs_left, queue_differences
from .same_offsets import closed_moves
from .source import (
    Bounds,
    asking,
    bounds_in,
    cluster_id_of,
    describe_topics,
    name_open_transaction,
)
from .topics import Ends, wall_ms

# The source must not change for this long before a promotion, and it is watched as long after it.
QUIET_S: Final = 2.0
NAMED_MAX: Final = 5  # Open transactions. Each name takes some requests.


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
    groups: Mapping[GroupId, Commits]
    hidden: Collection[GroupId]
    queues: Queues


class _Mirrors(NamedTuple):
    """The mirror topics of one promotion, and notes on doubtful ones."""

    origins: dict[TopicName, Origin]
    staying: set[TopicName]  # The mirror of an edge could not continue them after a promotion.
    notes: list[str]


def promote(
    source: Brokers,
    target: Brokers,
    options: MirrorOptions,
    *,
    say: Callable[[str], object],
    report: OnReport,
) -> Promotion:
    """Promote the mirrors of the source's topics that match. Raises ClientError."""
    try:
        with asking("source"):
            cluster_id = cluster_id_of(source)
    except Unreachable as error:
        advice = "If it is lost, --force promotes the topics without the records that only it has"
        raise Unreachable(f"{error}. {advice}") from None
    mirrors, staying, notes = _mirrors(target, options, cluster_id=cluster_id)
    gone = _without_source(source, mirrors)
    # As mirrors, these would refuse the next bad record or dead letter.
    sides = {
        name: mirrors[name]
        for name in gone
        if is_side_topic(name, mirrors) and len(gone) < len(mirrors)
    }
    mirrors = {name: origin for name, origin in mirrors.items() if name not in sides}
    if gone := [name for name in gone if name not in sides]:
        advice = shell_command("raftlog", "mirror", "promote", *gone, "--to", "TARGET", "--force")
        problem = f"the source has deleted the topics of these mirrors: {', '.join(gone)}"
        if len(gone) == len(mirrors):
            raise ClientError(f"{problem}. `{advice}` promotes them as they are")
        notes.append(f"{problem}. They are not promoted: delete them, or run `{advice}`")
        mirrors = {name: origin for name, origin in mirrors.items() if name not in gone}
    names = {origin.topic: name for name, origin in mirrors.items()}
    if len(names) < len(mirrors):
        raise InvalidArgument("the target has two mirrors of one topic; name the one to promote")
    before = _activity(source, names)
    seen_s = time.monotonic()
    _refuse_clients(source, target, before, names)

    notes += _catch_up(source, target, options, names, report)
    time.sleep(max(seen_s + QUIET_S - time.monotonic(), 0))
    ends = _require_same_ends(source, target, before, names)

    with asking("copying the groups"):
        notes += forget_deleted(source, target, ends)
        present = read_groups(target, before.groups)
        for name, commits in before.groups.items():
            copy_group(source, target, name, commits, ends, present)
        queues = before.queues.within(ends)
        doubts = list(
            copy_queues(
                source,
                target,
                ends,
                at_moment=queues,
                newest=before.queues,
                consumers=before.groups,
            )
        )
        doubts += queue_differences(target, before.queues, ends)
    for text in doubts:
        say(text)
    notes += doubts or (f"the share group {name} continues where it was" for name in queues)
    notes += _groups_ahead(target, before, ends)
    notes += (_free_name(target, name, origin, options) for name, origin in sides.items())
    opened = mirrors.keys() - staying
    _open_topics(target, opened)
    say(f"promoted {counted(len(opened), 'topic')}; watching the source for {QUIET_S:g} s")

    time.sleep(QUIET_S)
    missing: list[str] = []
    try:
        after = _activity(source, names)
        missing += _changes(before, after)
        copied = _required_bounds(target, mirrors)
        missing += _skipped_input(after, ends, copied)
        notes += _other_starts(after, ends, copied)
        notes += other_settings(source, target, names)
        notes += left_behind(source, names, options)
    except ClientError as error:
        missing.append(f"the clusters could not be compared again: {error}")
    if before.hidden:
        notes.append(hidden_text(before.hidden))
    return Promotion(
        ends={key: end for key, end in ends.values() if key.topic in opened},
        groups=tuple(sorted(before.groups)),
        missing=tuple(missing),
        notes=tuple(notes),
    )


def _free_name(target: Brokers, name: TopicName, origin: Origin, options: MirrorOptions) -> str:
    """Let programs write a topic that the source has deleted. Return a note."""
    try:
        return set_aside(target, name, origin, options, copy_within)
    except ClientError as error:
        _open_topics(target, [name])
        return f"{name} is promoted with the records that its source has deleted, because {error}"


def _catch_up(
    source: Brokers,
    target: Brokers,
    options: MirrorOptions,
    names: Mapping[TopicName, TopicName],
    report: OnReport,
) -> Sequence[str]:
    """Copy the missing records, and return the warnings. Raises ClientError."""
    last = WorkReport()

    def note(progress: WorkReport) -> None:
        nonlocal last
        last = progress
        report(progress)

    once = replace(options, patterns=tuple(names), names=names, until_end=True)
    once = replace(once, follows_configs=False, copies_groups=False)
    try:
        Mirror(source.session, target.session, once, say=lambda _text: None).run(
            lambda: False, note
        )
    except PossibleLoss as error:
        problems = "\n".join(last.losses) or error
        raise PossibleLoss(
            f"nothing was promoted; --exclude promotes the topics other than these:\n{problems}"
        ) from None
    return last.warnings


def promote_by_force(
    target: Brokers, options: MirrorOptions, *, confirm: Callable[[Promotion], object]
) -> Promotion:
    """Promote mirror topics without their source. Raises ClientError.

    `confirm` gets the expected result first, and raises an exception to cancel the promotion.
    """
    mirrors, staying, notes = _mirrors(target, options, cluster_id=None)
    if len({origin.cluster_id for origin in mirrors.values()}) > 1:
        raise InvalidArgument(
            f"these are mirrors of several clusters: {', '.join(sorted(mirrors))}; "
            "name those of one cluster"
        )
    opened = mirrors.keys() - staying
    notes += jobs_left(target, target.leaders(mirrors))
    confirm(replace(_forced(target, opened), notes=tuple(notes)))
    if options.copies_schemas:
        from .schemas import end_imports

        end_imports(target.session, options, mirrors)
    try:
        if not remove_marks(target, target.leaders(mirrors)):
            notes.append(
                "no consumer group has offsets in these topics, as far as this user can see. "
                "A mirror copies them only with --groups. A consumer with auto.offset.reset=latest "
                "skips the records that exist, so first run `raftlog groups reset-offsets GROUP "
                "--topic TOPIC --to-earliest --execute` for each group"
            )
    except ClientError as error:  # This must not keep a site from failing over.
        notes.append(f"some groups keep the metadata '{MIRROR_MARK}': {error}")
    _open_topics(target, opened)
    result = _forced(target, opened)
    return replace(result, notes=(*notes, *result.notes))


def _mirrors(target: Brokers, options: MirrorOptions, *, cluster_id: str | None) -> _Mirrors:
    """Return the mirror topics that match. Raises ClientError.

    A pattern that matches no name on the target stands for names on the source.
    """
    with asking("target"):
        topics = describe_topics(target, lambda _name: True)
    origins = {}
    notes = []
    for name, topic in topics.items():
        if isinstance(topic, ClientError):
            if options.matches(name):
                notes.append(f"{name} is not promoted, although it may be a mirror: {topic}")
            continue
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
        if not name.startswith(PREFIX) or name in options.patterns
        if not options.excludes(name) and not options.excludes(origin.topic)
    }
    if not found:
        of_source = "" if cluster_id is None else " of this source"
        raise ClientError(f"the target has no such mirror topic{of_source}, or it is promoted")
    known = {*topics, *(origin.topic for origin in origins.values())}
    unnamed = [name for name in found if name not in options.patterns]
    for pattern in matching_nothing(options.excluded, known):
        if similar := resembled(pattern, unnamed):
            raise InvalidArgument(refusal_of(pattern, similar, noun="topic", verb="promoted"))
    staying = set()
    for name, topic in topics.items():
        if name not in found or isinstance(topic, ClientError):
            continue
        if topic.stop is not None:
            notes.append(f"the copy of {name} had stopped: {topic.stop}")
        if topic.is_of_edge and name not in options.patterns:
            staying.add(name)
    if staying:
        note = (
            f"these topics stay mirrors, as they were on the source: {', '.join(sorted(staying))}. "
            "Point their own mirrors at this cluster, or name a topic to promote it"
        )
        notes.append(note)
    return _Mirrors(found, staying, notes)


def _without_source(source: Brokers, mirrors: Mapping[TopicName, Origin]) -> list[TopicName]:
    """Return the mirrors of deleted topics. Raises ClientError if the source hides a topic."""
    names = sorted({origin.topic for origin in mirrors.values()})
    with asking("source"):
        codes = {
            each.name: each.error_code
            for each in source.retry(lambda: source.metadata(names)).topics
        }
    if hidden := [name for name in names if codes[name] == Code.TOPIC_AUTHORIZATION_FAILED]:
        raise ClientError(
            f"nothing was promoted: the source hides {', '.join(hidden)} from this user"
        )
    unknown = Code.UNKNOWN_TOPIC_OR_PARTITION
    return sorted(name for name, origin in mirrors.items() if codes[origin.topic] == unknown)


def _required_bounds(
    brokers: Brokers, topics: Collection[TopicName]
) -> dict[TopicPartition, Bounds]:
    partitions = list(brokers.leaders(topics))
    if missing := set(topics) - {key.topic for key in partitions}:
        raise ClientError(f"there is no topic {', '.join(sorted(missing))}")
    found = {}
    for key, bounds in bounds_in(brokers, partitions, retry_s=brokers.retry_s).items():
        if isinstance(bounds, ClientError):
            raise ClientError(f"{key}: {bounds}")
        found[key] = bounds
    return found


def _activity(source: Brokers, topics: Collection[TopicName]) -> _Activity:
    with asking("source"):
        bounds = _required_bounds(source, topics)
        _require_coordinators(source)
        groups = read_groups(source, with_queues=True)
    return _Activity(bounds, groups.within(bounds), groups.hidden, groups.queues)


def _require_coordinators(source: Brokers) -> None:
    """Raise ClientError if groups have no coordinator, because no broker then lists them."""
    # Old Kafka creates this topic if a request names it.
    for key, leader in source.leaders().items():
        if key.topic == GROUP_METADATA_TOPIC and isinstance(leader, ClientError):
            raise ClientError(f"{key} has no leader, so its groups can't be read; start its broker")


def _refuse_clients(
    source: Brokers, target: Brokers, activity: _Activity, topics: Collection[TopicName]
) -> None:
    """Raise ClientError if a transaction is open, or a group of the topics has members."""
    held = [key for key, each in activity.bounds.items() if each.stable_end < each.end]
    # A transaction is named once, although it may be open in many partitions.
    places = {name_open_transaction(source, key): key for key in held[:NAMED_MAX]}
    problems = [f"{transaction} is open in {key}" for transaction, key in places.items()]
    with asking("source"):
        busy = describe_groups(source, sorted(_with_members(source) - set(activity.hidden)))
    for name, group in busy.items():
        read = {key.topic for member in group.members for key in member.assigned}
        if group.members and (name in activity.groups or not read.isdisjoint(topics)):
            problems.append(f"the group {name} has members on the source")
    with asking("target"):
        problems += (
            f"the group {name} has members on the target"
            for name in sorted(_with_members(target) & activity.groups.keys())
        )
    _refuse(problems)


def _with_members(brokers: Brokers) -> set[GroupId]:
    return {group.name for group in list_groups(brokers) if group.state not in WITHOUT_MEMBERS}


def _refuse(problems: list[str]) -> None:
    if problems:
        raise ClientError(
            f"nothing was promoted: {'; '.join(problems)}. Stop these clients, and try again"
        )


def _changes(before: _Activity, after: _Activity) -> Iterator[str]:
    for key, bounds in after.bounds.items():
        end_offset = before.bounds[key].end if key in before.bounds else 0
        if bounds.end != end_offset:
            yield f"the end of {key} on the source has moved from {end_offset} to {bounds.end}"
    for name, offsets in after.groups.items():
        if offsets != before.groups.get(name):
            yield f"the group {name} has committed new offsets on the source"
    earlier = before.queues.within(before.bounds)
    for name, positions in after.queues.within(before.bounds).items():
        if after.bounds == before.bounds and positions != earlier.get(name):
            yield f"the share group {name} has a new position on the source"


def _require_same_ends(
    source: Brokers, target: Brokers, before: _Activity, names: Mapping[TopicName, TopicName]
) -> Ends:
    """Return the target's ends. Raises ClientError if the source has changed or ends elsewhere."""
    now = _activity(source, names)
    _refuse(list(_changes(before, now)))
    _refuse_clients(source, target, now, names)
    with asking("target"):
        copied = _required_bounds(target, names.values())
    ends = {
        key: (TopicPartition(names[key.topic], key.partition), bounds.end)
        for key, bounds in now.bounds.items()
    }
    short = [key for key, end in ends.values() if key not in copied or copied[key].end != end]
    if short:
        places = ", ".join(map(str, short))
        raise ClientError(f"nothing was promoted: {places} is not copied to its end; try again")
    return ends


def _other_starts(
    activity: _Activity, ends: Ends, copied: Mapping[TopicPartition, Bounds]
) -> Iterator[str]:
    """Yield the records that only one of the clusters still has."""
    earlier = set()
    for key, (target_key, _) in ends.items():
        start = copied[target_key].start
        source_start = activity.bounds[key].start
        if start > source_start:
            offsets = offsets_text(source_start, start)
            yield f"{target_key} has deleted the offsets {offsets}, which the source still has"
        elif start < source_start:
            earlier.add(target_key.topic)
    if earlier:
        names = ", ".join(sorted(earlier))
        yield f"these topics may have records that their sources have deleted: {names}"


def _skipped_input(
    activity: _Activity, ends: Ends, copied: Mapping[TopicPartition, Bounds]
) -> Iterator[str]:
    """Yield the groups whose next records are only on the source."""
    for name, commits in activity.groups.items():
        for key in commits.keys() & ends.keys():
            target_key, _ = ends[key]
            offset = max(commits[key].offset, activity.bounds[key].start)
            if offset < (start := copied[target_key].start):
                offsets = offsets_text(offset, start)
                yield f"{target_key} lacks the offsets {offsets}, which group {name} has not read"


def _groups_ahead(target: Brokers, activity: _Activity, ends: Ends) -> Iterator[str]:
    """Yield the groups that will skip records, because they have committed on the target."""
    with asking("target"):
        present = committed_by_name(target, list(activity.groups))
    for name, commits in activity.groups.items():
        for key, (offset, _, _) in commits.items():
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
    # During an upgrade, a broker may show a config that the controller does not know yet.
    if refused := [
        each
        for each, error in outcomes.items()
        if isinstance(error, Refused) and error.code == Code.INVALID_CONFIG
    ]:
        outcomes |= alter_configs(target, dict.fromkeys(refused, changes))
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
        if isinstance(last, Consumed) and (time_ms := last.timestamp_ms or 0) > 0:
            newest = f"; its last record is from {iso_time(time_ms)}"
        missing.append(f"{key} lacks what the source had from offset {bounds[key].end} on{newest}")
    notes = (
        "a transaction may be here with its records in only some of its partitions",
        "groups are at the mirror's last restore point, so they may read records again",
        "share groups are not copied without --groups, without the rights, or by a mirror of an "
        "earlier release: one that no note names runs all its jobs again, or skips them; "
        "see `raftlog docs standby-site`",
        "new records take offsets that may mean other records on the source",
    )
    ends = {key: each.end for key, each in bounds.items()}
    return Promotion(ends=ends, missing=tuple(missing), notes=notes)
