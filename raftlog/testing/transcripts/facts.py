"""Extracts the facts of a request or response: topics, partitions, offsets, groups and errors.

Transcripts show the facts, and a replay compares them. Records are only counted. Sizes, timeouts
and addresses are left out.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_UUID
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.consumer_protocol import read_assignment
from raftlog.base.protocol.messages import Fields

SUBJECTS_SHOWN_MAX: Final = 8

# The fields that are facts, and their names in a transcript.
_LABELS: Final[Mapping[str, str]] = {
    "acks": "acks",
    "base_offset": "offset",
    "committed": "commit",
    "committed_offset": "offset",
    "coordinator_keys": "for",
    "end_offset": "end",
    "error_code": "",
    "fetch_offset": "from",
    "generation_id": "generation",
    "generation_id_or_member_epoch": "generation",
    "group_id": "group",
    "group_ids": "groups",
    "group_state": "state",
    "groups": "groups",
    "groups_names": "groups",
    "key": "for",
    "low_watermark": "start",
    "members": "members",
    "member_epoch": "epoch",
    "num_partitions": "partitions",
    "offset": "offset",
    "partition_error_code": "",
    "producer_epoch": "producer epoch",
    "producer_id": "producer",
    "protocol_name": "protocol",
    "records": "records",
    "subscribed_topic_names": "topics",
    "timestamp": "time",
    "topic_names": "topics",
    "transaction_state": "state",
    "transactional_id": "transactional id",
    "transactional_ids": "transactional ids",
    "v3_and_below_transactional_id": "transactional id",
}
# A replay does not compare these labels: their values depend on timing, or the server assigns them.
PASSING: Final = frozenset({"epoch", "generation", "producer", "producer epoch", "time"})

_NAMES: Final = ("name", "topic", "topic_name", "resource_name")
_INDEXES: Final = ("index", "partition", "partition_index", "partition_id")
# Arrays that hold only partition numbers.
_NUMBERS: Final = ("partitions", "partition_indexes")
# Fields in which -1 means "none", which is not shown.
_IDS: Final = frozenset(
    {
        "generation_id",
        "generation_id_or_member_epoch",
        "member_epoch",
        "producer_epoch",
        "producer_id",
    }
)
_COUNTED: Final = ("members",)
_IGNORED: Final = frozenset(
    {
        "api_keys",
        "assignments",
        "brokers",
        "configs",
        "finalized_features",
        "forgotten_topics_data",
        "node_endpoints",
        "protocols",
        "aborted_transactions",
        "active_producers",
        "nodes",
        "record_errors",
        "supported_features",
        "current_leader",
        "diverging_epoch",
        "replica_state",
        "snapshot_id",
    }
)
_TIMES: Final[Mapping[int, str]] = {
    -1: "latest",
    -2: "earliest",
    -3: "largest",
    -4: "earliest local",
    -5: "latest tiered",
}


class Fact(NamedTuple):
    """One field of a message.

    `subject` is a partition, a topic or a group. It is empty for a field of the whole message.
    An error has an empty `label`. A fact without label and value only names its subject.
    """

    subject: str
    label: str
    value: str


def facts_of(
    message: Fields, topic_names: Mapping[uuid.UUID, str], subject: str = ""
) -> Iterator[Fact]:
    """Yield the facts of a decoded message.

    `topic_names` maps topic ids to names, for messages that have only ids.
    """
    for name, value in vars(message).items():
        if name in _IGNORED or (name == "group_id" and subject):
            continue
        if isinstance(value, Fields):
            yield from facts_of(value, topic_names, subject)
        elif (
            isinstance(value, tuple)
            and any(isinstance(item, Fields) for item in value)
            and name not in _COUNTED
        ):
            for item in value:
                inner = _subject(item, topic_names, subject)
                if inner != subject:
                    yield Fact(inner, "", "")
                yield from facts_of(item, topic_names, inner)
        elif name in _NUMBERS and isinstance(value, tuple):
            yield from (Fact(f"{subject}-{number}", "", "") for number in value)
        elif name == "assignment" and value:
            yield from _assigned(value)
        elif text := _text(name, value, message):
            yield Fact(subject, _LABELS[name], text)


def _subject(item: Fields, topic_names: Mapping[uuid.UUID, str], outer: str) -> str:
    """Return the partition, topic or group that an array item is about, otherwise `outer`."""
    fields = vars(item)
    for name in _INDEXES:
        if isinstance(fields.get(name), int):
            return f"{outer}-{fields[name]}"
    for name in (*_NAMES, "group_id"):
        if isinstance(fields.get(name), str) and fields[name]:
            return str(fields[name])
    topic_id = fields.get("topic_id", NO_UUID)
    return outer if topic_id == NO_UUID else topic_names.get(topic_id, f"topic {topic_id}")


def _text(name: str, value: Any, message: Fields) -> str:
    """Return a field's value as it is shown, or an empty string to leave it out."""
    if name not in _LABELS or value is None or value == "" or value == ():
        return ""
    if name == "key" and "host" in vars(message):  # The response of FindCoordinator repeats it.
        return ""
    if name == "records":
        return str(_count(value)) if value else ""
    if name in _COUNTED:
        return str(len(value))
    # Show the timestamp of a ListOffsets request. In the response, the offset is enough.
    if name == "timestamp":
        return "" if "offset" in vars(message) else _TIMES.get(value, str(value))
    if isinstance(value, ErrorCode):
        return value.name.upper() if value else ""
    if isinstance(value, tuple):
        return ",".join(map(str, value))
    if name == "acks" and value == -1:
        return "all"
    if name == "committed":
        return "yes" if value else "no"
    return "" if name in _IDS and value < 0 else str(value)


def _count(records: bytes) -> int:
    return sum(
        header.record_count for _, header in iterate_headers(records) if not header.is_control
    )


def _assigned(assignment: bytes) -> Iterator[Fact]:
    try:
        found = read_assignment(assignment)
    except ValueError:  # The group is not one of consumers.
        return
    for topic, numbers in sorted(found.items()):
        yield from (Fact(f"{topic}-{number}", "", "") for number in sorted(numbers))


def text_of(facts: Iterable[Fact]) -> str:
    """Return the facts in one line, by subject."""
    by_subject: dict[str, list[str]] = {}
    for subject, label, value in facts:
        texts = by_subject.setdefault(subject, [])
        if value:
            texts.append(
                _counted(value, label)
                if label in ("records", "members")
                else f"{label} {value}".strip()
            )
    # A topic is left out if its partitions follow.
    shown = [
        subject
        for subject, texts in by_subject.items()
        if texts or not any(f"{subject}-" in other for other in by_subject)
    ]
    parts = [
        " ".join((subject, *by_subject[subject])).strip() for subject in shown[:SUBJECTS_SHOWN_MAX]
    ]
    if len(shown) > SUBJECTS_SHOWN_MAX:
        parts.append(f"and {len(shown) - SUBJECTS_SHOWN_MAX} more")
    return ", ".join(part for part in parts if part)


def _counted(count: str, plural: str) -> str:
    return f"{count} {plural.removesuffix('s') if count == '1' else plural}"
