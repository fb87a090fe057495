"""The summary of one topic: its size, age, retention, format and consumer groups."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.base.ids import NO_UUID, format_uuid
from raftlog.clients.admin.queries.archive import Placement
from raftlog.clients.admin.queries.offsets import EARLIEST, LATEST, known_offsets
from raftlog.clients.admin.queries.partitions import Choice, choose_partitions, health_of
from raftlog.clients.admin.queries.reassignments import count_added
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.records.record_reader.ranges import Bounds

from .. import archive
from ..damage import damaged_counts
from ..decoding import Mark, decoder_of, marks_of
from ..fields import offered
from ..page import cluster_of, if_possible, render
from ..rows import Rows
from .readers import readers_of
from .records import OLDEST, Query, read
from .topic_settings import configs_of
from .topics import SIZES_FRESH_S, sizes_by_topic

SAMPLE_RECORDS: Final = 20
SAMPLE_S: Final = 1.0
READERS_MAX: Final = 10


class Outline(NamedTuple):
    """The metadata and the offsets of a topic.

    `bounds` lacks the partitions whose leaders did not answer.
    """

    topic_id: str | None
    partition_count: int
    replication_factor: int
    bounds: Bounds
    under_replicated: int
    leaderless: int


class Content(NamedTuple):
    """A summary of the first record and the last records of a topic."""

    first_ms: int | None
    last_ms: int | None
    marks: list[Mark]
    fields: list[str]


class Tiers(NamedTuple):
    """The number of a tiered topic's offsets in the archive, on the brokers, and in both."""

    only_archived: int
    in_both: int
    only_local: int


def tiers_of(places: Mapping[int, Placement | None], bounds: Bounds) -> Tiers | None:
    """Return None if the topic is not tiered, or if a leader has not answered."""
    ends = {key.partition: end for key, (_, end) in bounds.items()}
    known = [(place, ends[index]) for index, place in places.items() if place and index in ends]
    if not known or len(known) < len(places):
        return None
    return Tiers(
        only_archived=sum(place.remote_count for place, _ in known),
        in_both=sum(place.archived_end_offset - place.local_start_offset for place, _ in known),
        only_local=sum(max(0, end - place.archived_end_offset) for place, end in known),
    )


async def summary(request: Request) -> Response:
    name = request.path_params["topic"]
    cluster = cluster_of(request)
    topic = await cluster.known(("outline", name), outline_of, name)
    content, configs, sizes, readers, places = await asyncio.gather(
        if_possible(content_of(request, name, topic.bounds)),
        if_possible(cluster.known(("settings", name), configs_of, name)),
        if_possible(cluster.known("sizes", sizes_by_topic, fresh_s=SIZES_FRESH_S)),
        if_possible(readers_of(cluster, name)),
        if_possible(cluster.known(("places", name), archive.places_of, name)),
    )
    damaged = await damaged_counts(cluster)
    records = sum(end - start for start, end in topic.bounds.values())
    return render(
        request,
        "pages/topic_summary.html",
        topic={"topic": name},
        found=topic,
        evidence=await cluster.evidence(),
        damaged=damaged.get(name, 0),
        records=records if len(topic.bounds) == topic.partition_count else None,
        size_bytes=(sizes or {}).get(name),
        tiers=tiers_of(places or {}, topic.bounds),
        content=content,
        configs={row["name"]: row for row in configs or ()},
        readers=readers and sorted(readers, key=lambda reader: -reader.lag),
        readers_max=READERS_MAX,
    )


def outline_of(brokers: Brokers, name: str) -> Outline:
    """Return the metadata and offsets of a topic. Raises ClientError.

    Unlike `describe_topic`, this does not need the right to describe the topic's configs.
    """
    metadata = brokers.retry(lambda: brokers.metadata([name]))
    keys = choose_partitions(metadata, [Choice(name)])
    (topic,) = metadata.topics
    starts, ends = (known_offsets(brokers, keys, when) for when in (EARLIEST, LATEST))
    return Outline(
        None if topic.topic_id in (None, NO_UUID) else format_uuid(topic.topic_id),
        len(keys),
        max(len(each.replica_nodes) for each in topic.partitions),
        {key: (starts[key], ends[key]) for key in keys if key in starts and key in ends},
        **health_of([topic], count_added(brokers, [topic])),
    )


async def content_of(request: Request, name: str, bounds: Bounds) -> Content:
    """Summarize the first record and the last records. Raises ClientError."""
    rows = Rows(await decoder_of(request, name), ())
    first = await read(
        request, Query(name, OLDEST), bounds, count=1, seconds=SAMPLE_S, rows=Rows(None, ())
    )
    last = await read(
        request, Query(name), bounds, count=SAMPLE_RECORDS, seconds=SAMPLE_S, rows=rows
    )
    formats = [rows.format(record) for record in last.records if record.value is not None]
    return Content(
        first_ms=next((record.timestamp_ms for record in first.records), None),
        last_ms=next((record.timestamp_ms for record in last.records), None),
        marks=await marks_of(request, name, formats),
        fields=offered([cells for cells in map(rows.cells, last.records) if cells is not None]),
    )


ROUTES: Final = (Route("/topics/{topic}/summary", summary),)
