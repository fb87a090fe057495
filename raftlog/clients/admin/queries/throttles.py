"""Sets and removes the replication throttles of moves.

Throttles that an operator has set are never changed or removed. A later command, perhaps on another
machine, must be able to remove what an earlier command has set. So each broker keeps a note of what
raftlog has set. The note is the value of the dynamic broker config
`leader.replication.throttled.replicas`, or of its `follower` counterpart. That name has an effect
only on topics, both in raftlog and in Apache Kafka.

The notes are written before the topics' lists of throttled replicas, and deleted after them. So a
later command can remove what an interrupted one has left.

Apache Kafka hides the value of a note. There, a note only means that raftlog has set the rate, and
this broker's entries in the topics that move.

A "side" is `leader` or `follower`: each has its own rate, list and note.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Unreachable

from .configs import (
    BROKER,
    DELETE,
    SET,
    SOURCES,
    TOPIC,
    Change,
    Resource,
    alter_configs,
    describe_configs,
    describe_several,
)

THROTTLE_DEFAULT: Final = 10 * 2**20  # Bytes per second on each broker.
SIDES: Final = ("leader", "follower")
ALL_REPLICAS: Final = "*"
NOTE_TAG: Final = "set by raftlog for a move, version 1"
NOTE_CHARACTERS_MAX: Final = 30_000  # The value of a config has 32,767 at most.
# A broker that is unreachable for this long is treated as stopped, and its throttle is skipped.
ENDED_S: Final = 2.0
RAFTLOG_ONLY: Final = "metrics.listener"  # A setting that Apache Kafka does not have.

# The replicas before and after.
Moves = Mapping[TopicPartition, tuple[Sequence[int], Sequence[int]]]


def rate_name(side: str) -> str:
    return f"{side}.replication.throttled.rate"


def list_name(side: str) -> str:
    return f"{side}.replication.throttled.replicas"


class Note(msgspec.Struct, tag_field="note", tag=NOTE_TAG):
    """What moves have set for one side of one broker.

    `rate` is None if the operator has set the rate. `partitions` is None if they are unknown.
    """

    rate: str | None = None
    partitions: dict[str, set[int]] | None = None  # By topic.

    def text(self) -> str:
        text = msgspec.json.encode(self, order="deterministic").decode()
        return text if len(text) <= NOTE_CHARACTERS_MAX else Note(self.rate).text()


class _Side(NamedTuple):
    """The dynamic configs of one side of a broker."""

    rate: str | None
    note: Note | None
    shows_notes: bool  # False for Apache Kafka, which hides the value of a note.

    @property
    def is_operators(self) -> bool:
        """True if a person has set the rate, or has changed ours."""
        return self.rate is not None and (self.note is None or self.note.rate != self.rate)


class Throttles:
    """Sets and removes throttles. All methods raise ClientError."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        # Our partitions in the lists, by broker and side.
        self._added: dict[tuple[int, str], dict[str, set[int]]] = defaultdict(dict)
        # The rates that this object has set.
        self._rates: dict[tuple[int, str], set[str]] = defaultdict(set)
        # Brokers and sides whose note does not list its partitions.
        self._unknown: set[tuple[int, str]] = set()

    def limit(self, moves: Moves, rate_bytes: int, *, replaces: bool = False) -> None:
        """Limit the bandwidth of moves, in bytes per second on each of their running brokers.

        Like kafka-reassign-partitions, this throttles the previous replicas as leaders and the
        added ones as followers. With `replaces`, earlier moves in these topics are no longer
        throttled. That matters because all traffic of a throttled replica counts against the limit,
        including what clients write.
        """
        found = self._read_brokers(
            {node for before, after in moves.values() for node in (*before, *after)}
        )
        lists = self._read_topics({key.topic for key in moves})

        wanted: dict[tuple[str, str], list[str]] = defaultdict(list)
        for key, (before, after) in sorted(moves.items()):
            adding = [node for node in after if node not in before]
            for side, nodes in zip(SIDES, (before, adding), strict=True):
                # A deleted topic needs no throttle.
                present = lists.get((key.topic, side), [ALL_REPLICAS])
                for node in nodes:
                    entry = f"{key.partition}:{node}"
                    is_free = entry not in present or self._is_ours(key.topic, side, entry)
                    if (node, side) in found and ALL_REPLICAS not in present and is_free:
                        self._added[node, side].setdefault(key.topic, set()).add(key.partition)
                        wanted[key.topic, side].append(entry)

        # Write the notes first, so that an interruption leaves no throttle without a note.
        self._write_notes(found, str(rate_bytes))
        new_lists = {}
        for (topic, side), entries in lists.items():
            kept = self._others(topic, side, entries) if replaces else entries
            new_lists[topic, side] = [*kept, *wanted[topic, side]]
        self._write_lists(lists, new_lists)

    def remove(self, topics: Collection[str]) -> bool:
        """Remove the throttles of all moves.

        `topics` are those that may have moved. Returns False if there was none.
        """
        found = self._read_brokers(None)
        noted = {topic for partitions in self._added.values() for topic in partitions}
        lists = self._read_topics({*noted, *(topics if self._unknown else ())})
        has_lists = self._write_lists(
            lists, {place: self._others(*place, lists[place]) for place in lists}
        )

        # Delete the notes last, so that a later command can finish an interrupted removal.
        changes: dict[Resource, list[Change]] = defaultdict(list)
        for (node, side), present in found.items():
            if present.note is not None or (node, side) in self._rates:
                names = [list_name(side)]
                if not self._is_operators(node, side, present):
                    names.append(rate_name(side))
                changes[Resource(BROKER, str(node))] += [
                    Change(name, DELETE, None) for name in names
                ]
        self._alter(changes)
        return has_lists or bool(changes)

    def own_rates(self, nodes: Collection[int]) -> list[str]:
        """Return a warning for each rate that the operator has set on these brokers.

        Such a rate applies to the moves instead of ours.
        """
        return [
            (
                f"broker {node} keeps its own {rate_name(side)}={present.rate}, "
                "which also applies to the moves"
            )
            for (node, side), present in self._read_brokers(nodes).items()
            if self._is_operators(node, side, present)
        ]

    def _is_operators(self, node: int, side: str, present: _Side) -> bool:
        return present.is_operators and present.rate not in self._rates.get((node, side), ())

    def _is_ours(self, topic: str, side: str, entry: str) -> bool:
        """True if raftlog has added this `partition:broker` entry to a topic's list."""
        partition, _, node = entry.partition(":")
        if not (partition.isdecimal() and node.isdecimal()):
            return False
        place = (int(node), side)
        if place in self._unknown:
            return True
        return int(partition) in self._added.get(place, {}).get(topic, ())

    def _others(self, topic: str, side: str, entries: Iterable[str]) -> list[str]:
        """Return the entries of a topic's list that raftlog has not added."""
        return [entry for entry in entries if not self._is_ours(topic, side, entry)]

    def _read_brokers(self, nodes: Collection[int] | None) -> dict[tuple[int, str], _Side]:
        """Return the throttle configs of these brokers, or of all, if they are running.

        This also merges their notes into what this object knows.
        """
        found = {}
        names = [RAFTLOG_ONLY, *map(rate_name, SIDES), *map(list_name, SIDES)]
        for node in self._brokers.retry(self._brokers.node_ids):
            if nodes is None or node in nodes:
                with self._skip_if_stopped():
                    configs = describe_configs(self._brokers, Resource(BROKER, str(node)), names)
                    own = {
                        config.name: config.value
                        for config in configs
                        if SOURCES.get(config.config_source) == BROKER
                    }
                    shows_notes = any(config.name == RAFTLOG_ONLY for config in configs)
                    for side in SIDES:
                        rate = own.get(rate_name(side))
                        note = (
                            _parse_note(own[list_name(side)], rate)
                            if list_name(side) in own
                            else None
                        )
                        found[node, side] = _Side(rate, note, shows_notes)
                        self._learn(node, side, note)
        return found

    @contextlib.contextmanager
    def _skip_if_stopped(self) -> Iterator[None]:
        """Skip a broker that has just stopped.

        Moves continue without it, so do not wait for the whole time-out.
        """
        retry_s = self._brokers.retry_s
        self._brokers.retry_s = min(self._brokers.retry_s, ENDED_S)
        try:
            with contextlib.suppress(Unreachable):
                yield
        finally:
            self._brokers.retry_s = retry_s

    def _learn(self, node: int, side: str, note: Note | None) -> None:
        """Merge a broker's note into what this object knows."""
        if note is None:
            return
        if note.partitions is None and (node, side) not in self._rates:
            self._unknown.add((node, side))
        for topic, partitions in (note.partitions or {}).items():
            self._added[node, side].setdefault(topic, set()).update(partitions)

    def _read_topics(self, topics: Collection[str]) -> dict[tuple[str, str], list[str]]:
        """Return the throttled replicas by topic and side. Deleted topics are left out."""
        resources = [Resource(TOPIC, name) for name in sorted(topics)]
        lists: dict[tuple[str, str], list[str]] = {}
        names = [list_name(side) for side in SIDES]
        described = describe_several(self._brokers, resources, names) if resources else {}
        for resource, configs in described.items():
            if not isinstance(configs, ClientError):
                values = {config.name: config.value or "" for config in configs}
                lists |= {
                    (resource.name, side): values.get(list_name(side), "").replace(",", " ").split()
                    for side in SIDES
                }
            elif getattr(configs, "code", None) != Code.UNKNOWN_TOPIC_OR_PARTITION:
                raise configs
        return lists

    def _write_notes(self, found: Mapping[tuple[int, str], _Side], rate: str) -> None:
        """Set the rate and the note on each broker, but keep a rate that the operator has set."""
        changes: dict[Resource, list[Change]] = defaultdict(list)
        for (node, side), present in found.items():
            note = Note(rate, None if (node, side) in self._unknown else self._added[node, side])
            if self._is_operators(node, side, present):
                note.rate = None
                if not present.shows_notes:
                    continue  # A later command would take the note to mean that the rate is ours.
            else:
                self._rates[node, side].add(rate)
                changes[Resource(BROKER, str(node))].append(Change(rate_name(side), SET, rate))
            changes[Resource(BROKER, str(node))].append(Change(list_name(side), SET, note.text()))
        self._alter(changes)

    def _write_lists(
        self,
        before: Mapping[tuple[str, str], list[str]],
        after: Mapping[tuple[str, str], list[str]],
    ) -> bool:
        """Write the topics' lists of throttled replicas, and return True if any differs.

        The lists with raftlog's entries are always written, because `before` may be out of date.
        """
        touched = {(topic, side) for (_, side), topics in self._added.items() for topic in topics}
        changes: dict[Resource, list[Change]] = defaultdict(list)
        for (topic, side), entries in after.items():
            if entries != before[topic, side] or (topic, side) in touched:
                value = ",".join(dict.fromkeys(entries))
                changes[Resource(TOPIC, topic)].append(
                    Change(list_name(side), SET if value else DELETE, value or None)
                )
        self._alter(changes)
        return before != after

    def _alter(self, changes: Mapping[Resource, Sequence[Change]]) -> None:
        problems = alter_configs(
            self._brokers,
            {resource: each for resource, each in changes.items() if resource.kind == TOPIC},
        )
        with self._skip_if_stopped():
            found = alter_configs(
                self._brokers,
                {resource: each for resource, each in changes.items() if resource.kind == BROKER},
            )
            problems |= {
                resource: problem
                for resource, problem in found.items()
                if not isinstance(problem, Unreachable)
            }
        for resource, problem in problems.items():
            if (
                problem is not None
                and getattr(problem, "code", None) != Code.UNKNOWN_TOPIC_OR_PARTITION
            ):
                raise ClientError(f"the throttle of {resource}: {problem}")


def _parse_note(text: str | None, rate: str | None) -> Note | None:
    """Return the note in a config value, or None if raftlog has not written the value.

    `text` is None where Apache Kafka hides the value.
    """
    if text is None:
        return Note(rate)
    try:
        return msgspec.json.decode(text, type=Note)
    except msgspec.DecodeError:
        return None
