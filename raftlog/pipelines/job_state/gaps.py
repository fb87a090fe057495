"""Stores the losses that the user has accepted, so that they stay reported.

The gaps of a sink or a query are in the topic `_gaps.GROUP`, and those of all mirrors in
`_gaps.mirror`. The key of a record is `[SOURCE, TARGET, GROUP]`, and the value is a `Gap`, both in
JSON. A rebuild writes a tombstone. The user clears the gaps by deleting their topic.
"""

from __future__ import annotations

import glob
import re
import time
from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Final

import msgspec

from raftlog.base.ids import GAPS_TOPIC_PREFIX, MIRROR_GAPS_TOPIC, SQL_GROUP_PREFIX, TopicPartition
from raftlog.base.protocol.batches import Compression, Record
from raftlog.base.text.display import iso_time
from raftlog.base.text.passwords import secret_variables, with_names, without_secrets
from raftlog.clients.admin.queries.records import PartitionClient
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import Refused

from .links import Link
from .own_topics import ensure_topic, has_topic, records_in
from .problems import Cause, Problem

VERSION: Final = 1
NAME_CHARS_MAX: Final = 200
PROBLEM_CHARS_MAX: Final = 2000


class Gap(msgspec.Struct, frozen=True, kw_only=True):
    """The last loss that was accepted for a link."""

    version: int = VERSION
    link: Link
    problem: str
    accepted_ms: int

    @property
    def is_of_topic(self) -> bool:
        """False for the table of a sink, which may have the name of a topic."""
        return self.link.group in (None, SQL_GROUP_PREFIX + self.link.target)

    def is_of(self, link: Link) -> bool:
        """True if this is the gap of a reported link, which may hide more or less of its place."""
        if (self.link.source, self.link.group) != (link.source, link.group):
            return False
        return _may_mean(link.target, self.link.target) or _may_mean(self.link.target, link.target)

    def as_problem(self) -> Problem:
        detail = f"a loss was accepted at {iso_time(self.accepted_ms)}: {self.problem}"
        return Problem(Cause.LOSS_ACCEPTED, self.link.target, detail, since_ms=self.accepted_ms)


def _may_mean(with_variables: str, place: str) -> bool:
    pattern = re.sub(r"\$\{[^}]*\}", "*", glob.escape(with_variables))
    return with_variables == place or ("${" in with_variables and fnmatchcase(place, pattern))


def gaps_topic(link: Link) -> str:
    if link.group is None:
        return MIRROR_GAPS_TOPIC
    return GAPS_TOPIC_PREFIX + re.sub(r"[^A-Za-z0-9-]", "_", link.group)[:NAME_CHARS_MAX]


def note_gap(brokers: Brokers, link: Link, problem: str, *, warn: Callable[[str], object]) -> None:
    """Store a loss before the job commits past it. Raises ClientError, but warns at a refusal."""
    problem = without_secrets(problem)[:PROBLEM_CHARS_MAX]
    link = _public(link)
    gap = Gap(link=link, problem=problem, accepted_ms=int(time.time() * 1000))
    try:
        ensure_topic(brokers, gaps_topic(link))
        _write(brokers, link, msgspec.json.encode(gap))
    except Refused as error:
        if is_retriable(error):
            raise
        warn(
            "`raftlog doctor` will not report this loss, because that needs CREATE and WRITE on "
            f"the topic {gaps_topic(link)}: {error}"
        )


def clear_gap(brokers: Brokers, link: Link) -> None:
    """End the report of a gap, because its target is rebuilt. Raises ClientError."""
    with suppress(Refused):  # The gap then stays until the user clears it.
        if has_topic(brokers, gaps_topic(link)):
            public = _public(link)
            _write(brokers, public, None)
            if public != link:  # Earlier releases have stored the real place.
                stored = read_gaps(brokers, gaps_topic(link))
                if any(gap.link == link for gap in stored):
                    _write(brokers, link, None)


def _public(link: Link) -> Link:
    """Hide the secrets in the place of a sink's table."""
    if link.group in (None, SQL_GROUP_PREFIX + link.target):
        return link
    target = with_names(link.target, secret_variables(), ignores_case=False)
    return Link(link.source, target, link.group)


def read_gaps(brokers: Brokers, topic: str) -> list[Gap]:
    """Return the gaps in one topic. Other records are skipped. Raises ClientError."""
    partition = PartitionClient(brokers, TopicPartition(topic, 0))
    values = {each.key: each.value for each in records_in(partition.batches(partition.offsets()))}
    gaps = []
    for value in filter(None, values.values()):
        with suppress(ValueError, msgspec.DecodeError, RecursionError):
            gaps.append(msgspec.json.decode(value, type=Gap))
    return gaps


def _write(brokers: Brokers, link: Link, value: bytes | None) -> None:
    key = msgspec.json.encode([link.source, link.target, link.group])
    record = Record(0, int(time.time() * 1000), key, value)
    PartitionClient(brokers, TopicPartition(gaps_topic(link), 0)).write([record], Compression.NONE)
