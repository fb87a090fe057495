"""Routing of requests to simulated brokers: moved leaders, lost connections and timeouts."""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import pytest

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import Fields, decode_request, encode_response
from raftlog.clients.admin.queries.configs import Change, Resource, alter_configs
from raftlog.clients.admin.queries.offsets import LATEST, MAX_TIMESTAMP, OffsetAt, list_offsets
from raftlog.clients.admin.queries.topics import describe_topics
from raftlog.clients.connection import wire
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused, Unreachable
from raftlog.clients.connection.session import Session

LIST_OFFSETS = 2
METADATA = 3
API_VERSIONS = 18
ALTER_CONFIGS = 44
DESCRIBE_TOPIC_PARTITIONS = 75
OFFERED = {
    LIST_OFFSETS: (1, 6),
    METADATA: (1, 9),
    API_VERSIONS: (0, 3),
    ALTER_CONFIGS: (0, 1),
    DESCRIBE_TOPIC_PARTITIONS: (0, 0),
}
FIRST = TopicPartition("t", 0)
SECOND = TopicPartition("t", 1)

# Returns the fields of the response for an API key and the fields of the request. None closes the
# connection.
Answer = Callable[[int, Any], Mapping[str, Any] | None]


class FakeBroker:
    """A simulated broker. `answer` gives the responses."""

    def __init__(self, answer: Answer) -> None:
        self.asked: list[int] = []
        self._answer = answer
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listening.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listening.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(
                    target=self._serve, args=(self._listening.accept()[0],), daemon=True
                ).start()

    def _serve(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while size := connection.recv(4, socket.MSG_WAITALL):
                frame = connection.recv(struct.unpack(">i", size)[0], socket.MSG_WAITALL)
                header = parse_request_header(frame)
                key = header.api_key
                version = header.api_version
                if key == API_VERSIONS:
                    fields: Mapping[str, Any] | None = {
                        "api_keys": [
                            {"api_key": each, "min_version": low, "max_version": high}
                            for each, (low, high) in OFFERED.items()
                        ]
                    }
                else:
                    self.asked.append(key)
                    fields = self._answer(
                        key, decode_request(key, version, memoryview(frame)[header.body_offset :])
                    )
                if fields is None:
                    return
                content = encode_response(key, version, header.correlation_id, fields)
                connection.sendall(struct.pack(">i", len(content)) + content)


@contextlib.contextmanager
def played(
    *answers: Answer, nodes: list[FakeBroker] | None = None, timeout_s: float = 10
) -> Iterator[Brokers]:
    """Simulated brokers 1, 2 and so on.

    The first is the bootstrap server. They are added to `nodes`.
    """
    nodes = [] if nodes is None else nodes
    nodes += map(FakeBroker, answers)
    try:
        with Brokers(Session(f"127.0.0.1:{nodes[0].port}", timeout_s=timeout_s)) as brokers:
            yield brokers
    finally:
        for node in nodes:
            node.close()


def metadata_of(nodes: Sequence[FakeBroker], leaders: Mapping[int, int]) -> dict[str, Any]:
    return {
        "brokers": [
            {"node_id": place, "host": "127.0.0.1", "port": node.port}
            for place, node in enumerate(nodes, 1)
        ],
        "controller_id": 1,
        "topics": [
            {
                "name": "t",
                "partitions": [
                    {"partition_index": number, "leader_id": leader}
                    for number, leader in leaders.items()
                ],
            }
        ],
    }


def offsets_of(request: Any, *, error_code: int = 0) -> dict[str, Any]:
    """Answer ListOffsets: partition N has the offset 10 + N."""
    return {
        "topics": [
            {
                "name": topic.name,
                "partitions": [
                    {
                        "partition_index": item.partition_index,
                        "offset": 10 + item.partition_index,
                        "timestamp": 5,
                        "error_code": error_code,
                    }
                    for item in topic.partitions
                ],
            }
            for topic in request.topics
        ]
    }


def test_requests_go_to_each_leader_and_follow_a_moved_one() -> None:
    nodes: list[FakeBroker] = []
    leaders = {0: 1, 1: 2}

    def first(key: int, request: Any) -> Mapping[str, Any]:
        return metadata_of(nodes, leaders) if key == METADATA else offsets_of(request)

    def second(key: int, request: Any) -> Mapping[str, Any]:
        leaders[1] = 1  # The previous leader answers that it is no longer the leader.
        return offsets_of(request, error_code=6)

    with played(first, second, nodes=nodes) as brokers:
        assert list_offsets(brokers, {FIRST: LATEST, SECOND: LATEST}) == {
            FIRST: OffsetAt(10, 5),
            SECOND: OffsetAt(11, 5),
        }
        assert nodes[1].asked == [LIST_OFFSETS]


def test_permanent_errors_are_returned_at_once_and_others_after_the_time_out() -> None:
    nodes: list[FakeBroker] = []

    def answer(key: int, request: Any) -> Mapping[str, Any]:
        return (
            metadata_of(nodes, {0: 1, 1: -1})
            if key == METADATA
            else offsets_of(request, error_code=1)
        )

    with played(answer, timeout_s=2, nodes=nodes) as brokers:
        found = list_offsets(
            brokers, {FIRST: LATEST, SECOND: LATEST, TopicPartition("gone", 0): LATEST}
        )
    assert {str(key): str(problem) for key, problem in found.items()} == {
        "t-0": "offset out of range",
        "t-1": "no leader at the moment",
        "gone-0": "no such partition",
    }
    assert nodes[0].asked.count(LIST_OFFSETS) == 1


def test_a_lookup_of_offsets_is_repeated_after_an_early_timeout() -> None:
    nodes: list[FakeBroker] = []
    codes = iter([Code.REQUEST_TIMED_OUT])

    def answer(key: int, request: Any) -> Mapping[str, Any]:
        if key == METADATA:
            return metadata_of(nodes, {0: 1})
        return offsets_of(request, error_code=next(codes, 0))

    with played(answer, nodes=nodes) as brokers:
        assert list_offsets(brokers, {FIRST: 5}) == {FIRST: OffsetAt(10, 5)}


def test_a_broken_connection_is_opened_again() -> None:
    nodes: list[FakeBroker] = []
    breaks = iter([True])

    def answer(key: int, request: Any) -> Mapping[str, Any] | None:
        if key == METADATA:
            return metadata_of(nodes, {0: 1})
        return None if next(breaks, False) else offsets_of(request)

    with played(answer, nodes=nodes) as brokers:
        assert list_offsets(brokers, {FIRST: LATEST}) == {FIRST: OffsetAt(10, 5)}


def test_a_stopped_server_is_unreachable() -> None:
    with played(lambda _key, _request: None, timeout_s=0.3) as brokers, pytest.raises(Unreachable):
        brokers.retry(brokers.metadata)


def test_an_unsupported_version_gives_a_clear_error() -> None:
    nodes: list[FakeBroker] = []
    problem = "supports versions 1 to 6 of ListOffsets, not 7 to .* needs Kafka 3.0"
    with (
        played(lambda _key, _request: metadata_of(nodes, {0: 1}), nodes=nodes) as brokers,
        pytest.raises(ClientError, match=problem),
    ):
        list_offsets(brokers, {FIRST: MAX_TIMESTAMP})


def test_broker_configs_are_changed_at_the_broker_and_others_at_the_controller() -> None:
    nodes: list[FakeBroker] = []

    def answer(key: int, request: Any) -> Mapping[str, Any]:
        if key == METADATA:
            return metadata_of(nodes, {})
        wrong = {"error_code": 40, "error_message": "too small"}
        responses = [
            {
                "resource_type": item.resource_type,
                "resource_name": item.resource_name,
                **(wrong if item.resource_name == "t" else {}),
            }
            for item in request.resources
        ]
        return {"responses": responses}

    change = [Change("a", 0, "1")]
    with played(answer, answer, nodes=nodes) as brokers:
        found = alter_configs(
            brokers,
            {
                Resource("broker", "2"): change,
                Resource("broker", ""): change,
                Resource("topic", "t"): change,
            },
        )
    assert (nodes[0].asked.count(ALTER_CONFIGS), nodes[1].asked.count(ALTER_CONFIGS)) == (1, 1)
    assert (
        found[Resource("broker", "2")],
        found[Resource("broker", "")],
        str(found[Resource("topic", "t")]),
    ) == (None, None, "too small")


def test_a_topic_with_several_pages_of_partitions() -> None:
    def answer(key: int, request: Any) -> Mapping[str, Any]:
        if key == METADATA:
            return metadata_of([], {})
        start = request.cursor.partition_index if request.cursor is not None else 0
        topic = {
            "name": "t",
            "partitions": [{"partition_index": start}, {"partition_index": start + 1}],
        }
        return {
            "topics": [topic],
            "next_cursor": {"topic_name": "t", "partition_index": 2} if start == 0 else None,
        }

    with played(answer) as brokers:
        topic = describe_topics(brokers, ["t"])["t"]
        assert isinstance(topic, Fields)
        assert [partition.partition_index for partition in topic.partitions] == [0, 1, 2, 3]


def test_many_topics_take_few_requests() -> None:
    nodes: list[FakeBroker] = []
    names = [f"t{number:03}" for number in range(100)]

    def answer(key: int, request: Any) -> Mapping[str, Any]:
        if key == METADATA:
            return metadata_of([], {})
        first = 0 if request.cursor is None else names.index(request.cursor.topic_name)
        shown = [topic.name for topic in request.topics][first : first + 40]
        topics = [
            {
                "name": name,
                "partitions": [{"partition_index": 0}],
                "error_code": 29 if name == "t050" else 0,
            }
            for name in shown
        ]
        following = first + 40
        return {
            "topics": topics,
            "next_cursor": {"topic_name": names[following], "partition_index": 0}
            if following < 100
            else None,
        }

    with played(answer, nodes=nodes) as brokers:
        found = describe_topics(brokers, names[::-1])
    assert list(found) == names[::-1]
    assert nodes[0].asked.count(DESCRIBE_TOPIC_PARTITIONS) == 3
    assert [name for name, topic in found.items() if isinstance(topic, ClientError)] == ["t050"]


def test_a_request_is_repeated_after_a_temporary_error() -> None:
    with played(lambda _key, _request: None) as brokers:
        answers = iter([Refused(15, "loading"), Refused(16, "moved"), "done"])

        def ask() -> str:
            answer = next(answers)
            if isinstance(answer, Refused):
                raise answer
            return answer

        assert brokers.retry(ask) == "done"


def cut_off_broker(nodes: Sequence[FakeBroker]) -> Answer:
    """It still claims partition 0, and closes a connection at its second Metadata request."""
    connection = threading.local()

    def answer(key: int, _request: Any) -> Mapping[str, Any] | None:
        if key != METADATA:
            return {"topics": [{"name": "t", "error_code": Code.UNKNOWN_TOPIC_OR_PARTITION}]}
        if hasattr(connection, "was_answered"):
            return None
        connection.was_answered = True
        return metadata_of(nodes, {0: 1}) | {"cluster_id": "c"}

    return answer


@pytest.mark.parametrize("first_request", [METADATA, DESCRIBE_TOPIC_PARTITIONS])
def test_a_bootstrap_server_that_is_cut_off_is_not_believed(first_request: int) -> None:
    nodes: list[FakeBroker] = []

    def healthy(key: int, _request: Any) -> Mapping[str, Any]:
        metadata = metadata_of(nodes, {0: 2}) | {"cluster_id": "c"}
        return metadata if key == METADATA else {"topics": metadata["topics"]}

    with played(cut_off_broker(nodes), healthy, nodes=nodes) as brokers:
        if first_request == DESCRIBE_TOPIC_PARTITIONS:
            assert isinstance(describe_topics(brokers, ["t"])["t"], Fields)
        assert brokers.leaders() == {FIRST: 2}


def test_a_broker_that_is_cut_off_is_used_if_no_other_answers() -> None:
    nodes: list[FakeBroker] = []
    with played(cut_off_broker(nodes), lambda _key, _request: None, nodes=nodes) as brokers:
        for _ in range(3):
            assert brokers.metadata().cluster_id == "c"


def test_a_slow_broker_is_awaited_while_the_cluster_lists_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    nodes: list[FakeBroker] = []
    questions = threading.Semaphore(0)

    def witness(_key: int, _request: Any) -> Mapping[str, Any]:
        questions.release()
        return metadata_of(nodes, {0: 1}) | {"cluster_id": "c"}

    def slow(key: int, request: Any) -> Mapping[str, Any]:
        if key == METADATA:
            return metadata_of(nodes, {0: 1}) | {"cluster_id": "c"}
        for _ in range(3):
            questions.acquire()
        return offsets_of(request)

    monkeypatch.setattr(wire, "SILENCE_S", 0.05)
    with played(slow, witness, nodes=nodes, timeout_s=120) as brokers:
        assert list_offsets(brokers, {FIRST: LATEST}) == {FIRST: OffsetAt(10, 5)}
    assert nodes[0].asked.count(LIST_OFFSETS) == 1
