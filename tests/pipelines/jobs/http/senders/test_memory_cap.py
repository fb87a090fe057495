"""Under a cap on its memory, the server refuses bad and slow senders, and serves the others."""

from __future__ import annotations

import gzip
import socket
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Final

import psutil
import pytest
from clusters.local_cluster import peak_memory_bytes

from raftlog.testing import Cluster
from tests.pipelines.jobs.http.senders.servers import HOST, HttpServer, post
from tests.pipelines.jobs.http.senders.traffic import TOPIC_CONFIG, Traffic
from tests.seeds import sized
from tests.waiting import WAIT_S

MIB: Final = 2**20
RESIDENT_BYTES_MAX: Final = 256 * MIB
# The kernel's limit also counts memory that is never touched, such as the stacks of threads.
GROWTH_BYTES_MAX: Final = 384 * MIB
GZIP: Final = {"Content-Encoding": "gzip"}

pytestmark = [
    pytest.mark.long,
    pytest.mark.seeded,
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux can limit another process"),
]


@pytest.fixture(scope="module")
def server(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[HttpServer]:
    topics = ["good", "bad", "bulk"]
    cluster.create_topic("good", config=TOPIC_CONFIG)
    with HttpServer(cluster.bootstrap_servers, tmp_path_factory.mktemp("http"), *topics) as started:
        process = psutil.Process(started.process.pid)
        cap_bytes = process.memory_info().data + GROWTH_BYTES_MAX
        process.rlimit(psutil.RLIMIT_DATA, (cap_bytes, cap_bytes))
        yield started


@pytest.fixture
def others(cluster: Cluster, server: HttpServer) -> Iterator[Traffic]:
    """The senders that must notice nothing of a test."""
    first = len(cluster.records("good"))
    traffic = Traffic(server.port, "good")
    with traffic.flowing():
        yield traffic
        traffic.wait_for(200, count=1)
    assert [each.answer for each in traffic.exchanges if each.status in (503, None)] == []
    assert traffic.violations(record.value for record in cluster.records("good")[first:]) == []
    assert cluster.records("bad") == []
    assert peak_memory_bytes(server.process.pid) < RESIDENT_BYTES_MAX


def statuses_of(
    count: int, server: HttpServer, target: str, body: bytes, headers: dict[str, str]
) -> set[int]:
    """Send a request on `count` connections at once."""
    with ThreadPoolExecutor(count) as threads:
        answers = [threads.submit(post, server.port, target, body, headers) for _ in range(count)]
    return {answer.result().status for answer in answers}


@pytest.mark.usefixtures("others")
def test_many_small_bodies_that_unpack_to_a_gibibyte(server: HttpServer) -> None:
    body = gzip.compress(bytes(32 * MIB)) * 32
    assert statuses_of(sized(ci=24, soak=200), server, "bad", body, GZIP) <= {413, 503}
    assert post(server.port, "bad", body, GZIP).status == 413


@pytest.mark.usefixtures("others")
@pytest.mark.parametrize(
    ("target", "make_body", "status"),
    [
        pytest.param("bad", lambda: b"[" * 15 * MIB, 400, id="nested"),
        pytest.param("bad", lambda: b"[%b0]" % (b"0," * 7 * MIB), 413, id="elements"),
        pytest.param("bad?split=lines", lambda: b"ab\n" * 5 * MIB, 413, id="lines"),
        pytest.param("bad", lambda: b"x" * 17 * MIB, 413, id="announced length"),
        pytest.param("bad", lambda: [b"x" * MIB] * 17, 413, id="chunks"),
    ],
)
def test_a_body_beyond_a_limit(
    server: HttpServer, target: str, make_body: Callable[[], bytes], status: int
) -> None:
    assert post(server.port, target, make_body()).status == status


def test_uploads_that_never_end(server: HttpServer, others: Traffic) -> None:
    """Together they are larger than the cap. The small ones fill the room that the large leave."""
    sizes_bytes = [15 * MIB] * 30 + [2**power for power in range(23, 0, -1)]
    with ExitStack() as stack:
        for size_bytes in sizes_bytes:
            upload = stack.enter_context(socket.create_connection((HOST, server.port), WAIT_S))
            head = f"POST /topics/bad HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {size_bytes + 1}"
            with suppress(ConnectionError):  # The server has refused this one.
                upload.sendall(f"{head}\r\n\r\n".encode())
                upload.sendall(bytes(size_bytes))
        others.wait_for(200)


def test_tiny_records_that_wait_for_a_broker(cluster: Cluster, server: HttpServer) -> None:
    """A record in flight takes hundreds of times the three bytes that it has in the body."""
    with cluster.delay("Produce", seconds=WAIT_S):
        assert statuses_of(70, server, "bulk?split=lines", b"ab\n" * 5000, {}) == {503}
    assert peak_memory_bytes(server.process.pid) < RESIDENT_BYTES_MAX
