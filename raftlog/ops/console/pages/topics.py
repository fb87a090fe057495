"""The list of topics, and the partitions of one topic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.archive import tiered_among
from raftlog.clients.admin.queries.offsets import EARLIEST, LATEST, known_offsets
from raftlog.clients.admin.topics import TopicAdmin, TopicDescription, TopicSummary
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state.owners import is_bookkeeping

from .. import archive
from ..cluster import Cluster
from ..damage import damaged_counts
from ..lists import Column, listed
from ..map.boxes import boxes_of
from ..map.survey import survey_of
from ..page import cluster_of, if_possible, render, render_aside
from ..rates import sizes_of
from .owner import roles_soon

SIZES_FRESH_S: Final = 5.0
COUNTS_FRESH_S: Final = 5.0
TAB: Final = ("Topics", "/topics")
RECORDS: Final = "records"
COLUMNS: Final = {
    "name": Column("Topic", lambda row: row["name"]),
    "partitions": Column("Partitions", lambda row: row["partition_count"], is_number=True),
    "replicas": Column("Replicas", lambda row: row["replication_factor"], is_number=True),
    RECORDS: Column(
        "Records",
        lambda row: row[RECORDS],
        is_number=True,
        help="The offsets from start to end, including those of removed records",
    ),
    "size": Column(
        "Size",
        lambda row: row["size_bytes"],
        is_number=True,
        help="The size of one replica of each partition, without the archive",
    ),
    "health": Column(
        "Health",
        lambda row: (row["leaderless"], row["damaged"], row["under_replicated"]),
        is_number=True,
    ),
}


async def topics(request: Request) -> Response:
    cluster = cluster_of(request)
    sizes = await sizes_of_topics(cluster) or {}
    damaged = await damaged_counts(cluster)
    rows: list[dict[str, Any]] = [
        vars(topic) | {"size_bytes": sizes.get(topic.name), "damaged": damaged.get(topic.name, 0)}
        for topic in await rows_of(cluster)
    ]
    has_internal = "internal" in request.query_params
    shown = rows if has_internal else [row for row in rows if not is_bookkeeping(row["name"])]
    if first := request.query_params.get("box"):
        boxes = boxes_of(await survey_of(cluster), has_internal=has_internal)
        folded = {name for box in boxes if first in box.topics for name in box.topics}
        shown = [row for row in shown if row["name"] in folded]

    # Sorting by records needs the counts of all topics.
    is_sorted_by_records = request.query_params.get("sort", "").endswith(RECORDS)
    all_counts: dict[str, int] | None = {}
    if is_sorted_by_records:
        # With thousands of topics this is None at first. The page asks again every few seconds.
        all_counts = await cluster.known_soon(
            ("counts",), count_records, None, fresh_s=COUNTS_FRESH_S
        )
    counts = all_counts or {}
    listing = listed(
        request,
        [row | {RECORDS: counts.get(row["name"])} for row in shown],
        COLUMNS,
        name=lambda row: row["name"],
    )
    on_page = tuple(row["name"] for row in listing.rows)
    if not is_sorted_by_records:  # Count only the topics on this page, which is faster.
        counts = await cluster.known_soon(("counts", on_page), count_records, on_page) or {}
        listing = listing._replace(
            rows=[row | {RECORDS: counts.get(row["name"])} for row in listing.rows]
        )

    tiered = await cluster.known_soon(
        ("tiered", on_page), tiered_among, on_page, fresh_s=archive.FRESH_S
    )
    internal = sum(is_bookkeeping(row["name"]) for row in rows)
    return render(
        request,
        "pages/topics.html",
        listing=listing,
        evidence=await cluster.evidence(),
        roles=(await roles_soon(cluster)).topics,
        tiered=set(tiered or ()),
        has_internal=has_internal,
        internal=internal,
        is_counting=all_counts is None,
    )


async def rows_of(cluster: Cluster) -> list[TopicSummary]:
    return await cluster.known(
        "topics", lambda brokers: connect(TopicAdmin, brokers).list_topics(internal=True)
    )


async def sizes_of_topics(cluster: Cluster) -> dict[str, int] | None:
    return await cluster.known_soon("sizes", sizes_by_topic, fresh_s=SIZES_FRESH_S)


def sizes_by_topic(brokers: Brokers) -> dict[str, int]:
    found: Counter[str] = Counter()
    for key, size_bytes in sizes_of(brokers).items():
        found[key.topic] += size_bytes
    return found


def count_records(brokers: Brokers, topics: Sequence[str] | None) -> dict[str, int]:
    """Return the number of offsets in each of these topics, or in all topics for None.

    Raises ClientError.
    """
    leaders = brokers.leaders(topics)
    starts, ends = (
        known_offsets(brokers, list(leaders), when, leaders=leaders) for when in (EARLIEST, LATEST)
    )
    found: Counter[str] = Counter()
    for key in starts.keys() & ends.keys():
        found[key.topic] += ends[key] - starts[key]
    return found


async def partitions(request: Request) -> Response:
    name = request.path_params["topic"]
    cluster = cluster_of(request)
    evidence = await cluster.evidence()

    def describe(brokers: Brokers) -> TopicDescription:
        return connect(TopicAdmin, brokers).describe_topic(name)

    if evidence.absences:  # Only the poller's connections skip the nodes that do not answer.
        topic = await cluster.polled(("seen", name), lambda _: describe(cluster.poller.brokers))
    else:
        topic = await cluster.known(("topic", name), describe)
    nodes = sorted({node for row in topic.partitions for node in row.replicas})
    places = None
    if evidence.confirms_metadata:  # Otherwise a leader may hang.
        places = await if_possible(cluster.known(("places", name), archive.places_of, name))
    return await render_aside(
        request,
        "pages/partitions.html",
        topic={"topic": name},
        places=places,
        partitions=topic.partitions,
        nodes=nodes,
        evidence=evidence,
    )


ROUTES: Final = (Route("/topics", topics), Route("/topics/{topic}/partitions", partitions))
