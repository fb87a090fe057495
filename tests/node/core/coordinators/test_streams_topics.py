"""The topics of a Kafka Streams topology.

The tests check how many partitions they need, and what a member is told if they do not fit.
"""

from __future__ import annotations

import pathlib
import sys
from types import SimpleNamespace

import pytest

from raftlog.node.core.coordinators.steps import completed

sys.path.insert(0, str(pathlib.Path(__file__).parent))

from streams_model import image_of, subtopology

from raftlog.base.errors import InvalidRequest, StreamsInvalidTopology
from raftlog.node.core.coordinators.groups.streams.topics import StatusCode, configure
from raftlog.node.core.coordinators.groups.streams.topology import (
    CopartitionGroup,
    Subtopology,
    TopicInfo,
    Topology,
    topology_of,
)


def topology(*subtopologies: Subtopology) -> Topology:
    return Topology(0, subtopologies)


def joined(*sources: int, internal: tuple[int, ...] = ()) -> tuple[CopartitionGroup, ...]:
    return (CopartitionGroup(sources, (), internal),)


def test_internal_topics_get_their_partitions_from_the_sources():
    upstream = subtopology("0", "a", "b", sinks=("r",))
    chain = subtopology("1", internal={"r": 0}, sinks=("s",), changelog="r-log")
    end = subtopology("2", "c", internal={"s": 0}, changelog="s-log")
    found = completed(configure(topology(upstream, chain, end), image_of(a=3, b=5, c=8)))
    assert found.task_counts == {"0": 5, "1": 5, "2": 8}
    assert {name: info.partitions for name, info in found.internal.items()} == {
        "r": 5,
        "r-log": 5,
        "s": 5,
        "s-log": 8,
    }
    assert found.stateful == {"1", "2"}
    assert found.problem == (
        StatusCode.MISSING_INTERNAL_TOPICS,
        "Internal topics are missing: r, r-log, s and 1 additional topics",
    )
    assert [info.name for info in found.missing] == ["r", "r-log", "s", "s-log"]
    counts = {"a": 3, "b": 5, "c": 8, "r": 5, "r-log": 5, "s": 5, "s-log": 8}
    assert completed(configure(topology(upstream, chain, end), image_of(**counts))).problem is None


def test_the_order_of_subtopologies_does_not_matter():
    """Each reads what the next one writes."""
    chain = [
        subtopology(f"{place:03}", internal={f"t{place + 1}": 0}, sinks=(f"t{place}",))
        for place in range(200)
    ]
    found = completed(
        configure(topology(*chain, subtopology("last", "a", sinks=("t200",))), image_of(a=4))
    )
    assert set(found.task_counts.values()) == {4}


def test_joined_sources_need_equally_many_partitions():
    pair = topology(subtopology("0", "a", "b", copartition_groups=joined(0, 1)))
    found = completed(configure(pair, image_of(a=2, b=3)))
    text = "Following topics do not have the same number of partitions: [{a=2, b=3}]"
    assert (found.problem, found.task_counts) == (
        (StatusCode.INCORRECTLY_PARTITIONED_TOPICS, text),
        {},
    )
    assert completed(configure(pair, image_of(a=3, b=3))).task_counts == {"0": 3}


def test_repartition_topics_follow_the_topics_with_which_they_are_joined():
    reader = subtopology("1", "b", internal={"r": 0}, copartition_groups=joined(0, internal=(0,)))
    found = completed(
        configure(topology(subtopology("0", "a", sinks=("r",)), reader), image_of(a=2, b=6))
    )
    assert found.internal["r"].partitions == 6
    fixed = subtopology("1", "b", internal={"r": 4}, copartition_groups=joined(0, internal=(0,)))
    found = completed(
        configure(topology(subtopology("0", "a", sinks=("r",)), fixed), image_of(a=2, b=6))
    )
    text = (
        "Number of partitions [4] of repartition topic [r] doesn't match number of partitions [6] "
        "of the source topic."
    )
    assert found.problem == (StatusCode.INCORRECTLY_PARTITIONED_TOPICS, text)
    both = subtopology("1", internal={"r": 0, "s": 7}, copartition_groups=joined(internal=(0, 1)))
    found = completed(
        configure(topology(subtopology("0", "a", sinks=("r", "s")), both), image_of(a=2))
    )
    assert {name: info.partitions for name, info in found.internal.items()} == {"r": 7, "s": 7}


def test_existing_topics_must_fit():
    stateful = topology(subtopology("0", "a", changelog="log"))
    assert completed(configure(stateful, image_of())).problem == (
        StatusCode.MISSING_SOURCE_TOPICS,
        "Source topics a are missing.",
    )
    text = "Existing topic log has different number of partitions: expected 3, found 2"
    assert completed(configure(stateful, image_of(a=3, log=2))).problem == (
        StatusCode.INCORRECTLY_PARTITIONED_TOPICS,
        text,
    )


def test_impossible_topologies_are_refused():
    loop = topology(
        subtopology("0", internal={"r": 0}, sinks=("s",)),
        subtopology("1", internal={"s": 0}, sinks=("r",)),
    )
    with pytest.raises(StreamsInvalidTopology, match="There may be loops in the topology"):
        completed(configure(loop, image_of()))
    with pytest.raises(StreamsInvalidTopology, match="never used as a sink topic"):
        completed(configure(topology(subtopology("0", "a", internal={"r": 0})), image_of(a=1)))
    entered = topology(
        subtopology("0", "a", internal={"r": 0}, sinks=("s",)),
        subtopology("1", internal={"s": 0}, sinks=("r",)),
    )
    assert completed(configure(entered, image_of(a=4))).task_counts == {"0": 4, "1": 4}


def fields(**values: object) -> SimpleNamespace:
    """Return a subtopology as a request has it."""
    names = (
        "source_topics",
        "source_topic_regex",
        "state_changelog_topics",
        "repartition_sink_topics",
        "repartition_source_topics",
        "copartition_groups",
    )
    return SimpleNamespace(**{"subtopology_id": "0", **dict.fromkeys(names, ()), **values})


def info(name: str, partitions: int = 0) -> SimpleNamespace:
    return SimpleNamespace(name=name, partitions=partitions, replication_factor=0, topic_configs=())


@pytest.mark.parametrize(
    ("subtopologies", "error", "text"),
    [
        (
            [fields(source_topics=("a",), source_topic_regex=("b.*",))],
            InvalidRequest,
            "Regular expressions for source topics are not supported yet.",
        ),
        (
            [fields(source_topics=("a",), state_changelog_topics=(info("log", 3),))],
            StreamsInvalidTopology,
            "Changelog topic log must have an undefined",
        ),
        ([fields()], StreamsInvalidTopology, "No source topics found for subtopology 0"),
        (
            [fields(source_topics=("a",))] * 2,
            StreamsInvalidTopology,
            "Subtopology 0 is given twice.",
        ),
        (
            [
                fields(
                    source_topics=("a",),
                    copartition_groups=(
                        SimpleNamespace(source_topics=(1,), repartition_source_topics=()),
                    ),
                )
            ],
            StreamsInvalidTopology,
            "a topic that the subtopology lacks",
        ),
    ],
)
def test_topologies_of_requests_are_checked(subtopologies, error, text):
    with pytest.raises(error, match=text):
        topology_of(SimpleNamespace(epoch=0, subtopologies=subtopologies))


def test_the_order_of_lists_does_not_make_another_topology():
    one = subtopology("0", "a", "b", sinks=("r", "s"), copartition_groups=joined(0, 1))
    other = subtopology("0", "b", "a", sinks=("s", "r"), copartition_groups=joined(1, 0))
    assert completed(topology(one).has_same_content(topology(other)))
    assert not completed(
        topology(one).has_same_content(topology(one._replace(repartition_sinks=("r",))))
    )
    assert not completed(
        topology(one).has_same_content(
            topology(one._replace(changelogs=(TopicInfo("log", 0, 0, ()),)))
        )
    )
