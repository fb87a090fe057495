"""Parses names such as `orders`, `orders:0,2-4` or `log*`, and looks them up in the cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped as grouped
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicPartition
from raftlog.base.text.times import NUMBER_LENGTH_MAX
from raftlog.clients.connection.errors import InvalidArgument, NotFound
from raftlog.clients.connection.wire import check

if TYPE_CHECKING:
    from raftlog.base.protocol.messages import Fields
    from raftlog.clients.connection.brokers import Brokers

PARTITIONS_MAX: Final = 1_000_000  # In one range, so that a typing error does not fill the memory.
NAME_LENGTH_MAX: Final = 249
PATTERN_CHARACTERS: Final = frozenset("*?[")  # Kafka allows none of them in the name of a topic.


class Choice(NamedTuple):
    """The name or pattern of a topic, and the partitions chosen from it.

    None means all partitions.
    """

    topic: str
    partitions: tuple[int, ...] | None = None


def is_pattern(name: str) -> bool:
    return not PATTERN_CHARACTERS.isdisjoint(name)


def parse_choice(text: str) -> Choice:
    """Parse `orders` or `orders:0,2-4`. Raises InvalidArgument."""
    topic, separator, numbers = text.partition(":")
    if not topic or (separator and not numbers):
        raise InvalidArgument(f"{text!r} is not like orders or orders:0,2-4")
    return Choice(topic, parse_numbers(numbers) if separator else None)


def parse_partition(text: str, what: str) -> TopicPartition:
    """Parse `orders:3`. Raises InvalidArgument."""
    topic, numbers = parse_choice(text)
    if numbers is None or len(numbers) != 1:
        raise InvalidArgument(f"{what} {text!r} is not one partition, such as orders:3")
    return TopicPartition(topic, numbers[0])


def parse_numbers(text: str) -> tuple[int, ...]:
    """Parse `0,2-4` to 0, 2, 3, 4: each number once, in the given order. Raises InvalidArgument."""
    numbers: dict[int, None] = {}
    for part in text.split(","):
        first, separator, last = part.strip().partition("-")
        is_well_formed = first.isdecimal() and (last.isdecimal() or not separator)
        if len(part) > NUMBER_LENGTH_MAX or not is_well_formed:
            raise InvalidArgument(f"{text!r} is not like 0,2-4")
        chosen = range(int(first), int(last or first) + 1)
        if not 0 < len(chosen) <= PARTITIONS_MAX:
            raise InvalidArgument(
                f"{part!r} is not a range from a lower to a higher number, "
                f"with at most {PARTITIONS_MAX:,} numbers"
            )
        numbers.update(dict.fromkeys(chosen))
    return tuple(numbers)


def is_internal(topic: Fields) -> bool:
    """True if only brokers write this topic of a Metadata response."""
    return bool(topic.is_internal) or topic.name == REMOTE_METADATA_TOPIC


def topics_of(metadata: Fields, *, internal: bool) -> dict[str, Fields]:
    """Return the topics of a Metadata response by name, sorted.

    Internal topics are included only if `internal`.
    """
    found = {topic.name: topic for topic in metadata.topics if int(topic.error_code) == 0}
    return {
        name: topic
        for name, topic in sorted(found.items())
        if internal or not (topic.is_internal or name.startswith("__"))
    }


def health_of(topics: Iterable[Fields], added: Mapping[TopicPartition, int]) -> dict[str, int]:
    """Count the under-replicated partitions, and those without a leader.

    `added` counts the replicas that moves are adding. These are allowed to be out of sync.
    """
    under_replicated = 0
    leaderless = 0
    for key, partition in partitions_in(topics):
        if len(partition.isr_nodes) < len(partition.replica_nodes) - added.get(key, 0):
            under_replicated += 1
        if partition.leader_id < 0:
            leaderless += 1
    return {"under_replicated": under_replicated, "leaderless": leaderless}


def choose_partitions(
    metadata: Fields, choices: Sequence[Choice], *, internal: bool = False
) -> list[TopicPartition]:
    """Return the chosen partitions, sorted, or all if there are no choices.

    Patterns match internal topics only if `internal`.

    Raises NotFound if a topic or partition does not exist, or if no topic matches a pattern.
    """
    numbers = {
        name: sorted(partition.partition_index for partition in topic.partitions)
        for name, topic in topics_of(metadata, internal=True).items()
    }
    eligible = topics_of(metadata, internal=internal)
    chosen: set[TopicPartition] = set()
    refused = {
        topic.name: topic.error_code
        for topic in metadata.topics
        if topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED
    }
    for choice in choices or [Choice("*")]:
        check(refused.get(choice.topic, 0), about=f"topic {choice.topic}")
        for name in _names(choice.topic, numbers, eligible, must_match=bool(choices)):
            wanted = numbers[name] if choice.partitions is None else choice.partitions
            missing = sorted(set(wanted) - set(numbers[name]))
            if missing:
                raise NotFound(
                    Code.UNKNOWN_TOPIC_OR_PARTITION,
                    f"no partition {missing[0]} in {name!r}: it has {_range(numbers[name])}",
                )
            chosen.update(TopicPartition(name, number) for number in wanted)
    return sorted(chosen)


def find_topics(
    brokers: Brokers, names: Sequence[str], matches: Callable[[str, str], bool] = fnmatchcase
) -> list[str]:
    """Return the topics with these names, and those that match patterns. Raises ClientError."""
    if all(PATTERN_CHARACTERS.isdisjoint(name) for name in names):
        return list(dict.fromkeys(names))
    eligible = topics_of(brokers.retry(brokers.metadata), internal=False)
    with _missed_patterns(brokers, names):
        return list(
            dict.fromkeys(
                found
                for name in names
                for found in _names(name, {name: None}, eligible, must_match=True, matches=matches)
            )
        )


@contextmanager
def _missed_patterns(brokers: Brokers, names: Iterable[str]) -> Iterator[None]:
    """Make the error about a pattern without a match say if ACLs may have hidden its topics."""
    try:
        yield
    except NotFound as error:
        patterns = (name for name in names if not PATTERN_CHARACTERS.isdisjoint(name))
        if all(str(error) != str(no_such_topic(each)) for each in patterns):
            raise
        from .rights import among_visible  # It loads the protocol, which is slow.

        raise NotFound(error.code, f"{error}{among_visible(brokers, 'topics')}") from None


def find_partitions(
    brokers: Brokers, choices: Sequence[Choice], *, internal: bool = False
) -> list[TopicPartition]:
    """Look up the chosen partitions in the cluster. Raises ClientError."""
    try:
        with _missed_patterns(brokers, (choice.topic for choice in choices)):
            return choose_partitions(brokers.retry(brokers.metadata), choices, internal=internal)
    except NotFound:
        # The list of all topics leaves out those that the caller may not see. Ask for them by
        # name, so that a missing permission is not reported as a missing topic.
        names = {
            name
            for name, _ in choices
            if PATTERN_CHARACTERS.isdisjoint(name)
            and name.isascii()
            and 0 < len(name) <= NAME_LENGTH_MAX
        }
        topics = brokers.retry(lambda: brokers.metadata(sorted(names))).topics if names else ()
        for topic in topics:
            if topic.error_code == Code.TOPIC_AUTHORIZATION_FAILED:
                check(topic.error_code, about=f"topic {topic.name}")
        raise


def _names(
    wanted: str,
    all_topics: Mapping[str, object],
    eligible: Mapping[str, object],
    *,
    must_match: bool,
    matches: Callable[[str, str], bool] = fnmatchcase,
) -> list[str]:
    if PATTERN_CHARACTERS.isdisjoint(wanted):
        names = [wanted] if wanted in all_topics else []
    else:
        names = [name for name in eligible if matches(name, wanted)]
        hidden = [] if names else [name for name in eligible if fnmatchcase(name, wanted)]
        if must_match and hidden:
            raise NotFound(
                Code.UNKNOWN_TOPIC_OR_PARTITION,
                f"{wanted!r} matches only raftlog's own topics: give their names, such as "
                f"{min(hidden)!r}",
            )
    if must_match and not names:
        raise no_such_topic(wanted)
    return names


def no_such_topic(name: str) -> NotFound:
    return NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, f"no such topic: {name!r}")


def _range(numbers: Sequence[int]) -> str:
    return f"0 to {numbers[-1]}" if numbers else "none"


def partitions_text(partitions: Sequence[TopicPartition]) -> str:
    """Return a text such as `orders:0,1 payments:2`."""
    return " ".join(
        f"{topic}:{','.join(map(str, numbers))}" for topic, numbers in grouped(partitions).items()
    )


def topics_with(
    partitions: Sequence[TopicPartition], fields_of: Callable[[TopicPartition], Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Return the partitions in the form of a request, each with the fields from `fields_of`."""
    return [
        {
            "name": name,
            "partitions": [
                {"partition_index": number, **fields_of(TopicPartition(name, number))}
                for number in numbers
            ],
        }
        for name, numbers in grouped(partitions).items()
    ]


def partitions_in(topics: Iterable[Fields]) -> Iterator[tuple[TopicPartition, Fields]]:
    """Yield the partitions in a response, with their names."""
    return (
        (TopicPartition(topic.name, item.partition_index), item)
        for topic in topics
        for item in topic.partitions
    )
