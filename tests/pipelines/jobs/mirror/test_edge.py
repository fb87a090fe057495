"""An edge and a centre in network namespaces of their own, with a link that is cut and slow.

The cluster beside the mirror listens only on its loopback, so nothing can connect to that site.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import NamedTuple

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.batch_fetcher import broker_threads, request_size
from raftlog.ops.chaos.links import CLIENTS, CLIENTS_NODE, Slowness
from raftlog.ops.chaos.namespaces import Namespaces, address_of
from raftlog.pipelines.jobs.mirror import reporting, same_offsets, topics
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.testing import Cluster
from tests.pipelines.jobs.mirror.mirror_helpers import Pair, Running, create, read, send
from tests.waiting import PATIENCE, PATIENT, eventually

pytestmark = pytest.mark.long

FAR = 1
BOTH_WAYS = [(CLIENTS_NODE, FAR), (FAR, CLIENTS_NODE)]
TIMEOUT_S = 2 * PATIENCE
STARTS_MAX = 10
QUEUE_S_MAX = 0.2
DAY_MS = 86_400_000
SMALL_BATCHES = {"batch.size": 5000}


class Link(Namespaces):
    """A link that can also have a bandwidth. It drops packets while its queue is full."""

    bytes_per_s: float | None = None
    _free_s = 0.0

    def _deliver(self, target: int, packet: bytes) -> None:
        now_s = self._loop.time()
        if self.bytes_per_s is None:
            super()._deliver(target, packet)
        elif self._free_s < now_s + QUEUE_S_MAX:
            self._free_s = max(self._free_s, now_s) + len(packet) / self.bytes_per_s
            self._loop.call_at(self._free_s, super()._deliver, target, packet)


class Sites(NamedTuple):
    """The edge is the source of `pair`. The mirror runs in the namespace of the test."""

    link: Link
    pair: Pair
    is_edge_far: bool

    def at_edge(self) -> AbstractContextManager[None]:
        return self.link.inside(FAR) if self.is_edge_far else nullcontext()

    @contextmanager
    def running(self, **options) -> Iterator[Running]:
        """Start the mirror again if a busy machine lets its first requests time out."""
        for _ in range(STARTS_MAX):
            with self.pair.running("readings", **options) as mirror:
                eventually(lambda: mirror.outcome or mirror.report != WorkReport())
                if mirror.outcome is None:
                    yield mirror
                    return
        raise mirror.outcome


@pytest.fixture(params=["at-edge", "at-centre"])
def sites(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Sites]:
    for module in (broker_threads, same_offsets):
        monkeypatch.setattr(module, "ANSWER_S_MAX", TIMEOUT_S)
    with ExitStack() as stack:
        try:
            link = Link([FAR], controller_port=0, seed=1)
        except ClientError as error:
            pytest.skip(str(error))
        stack.callback(link.close)
        near = stack.enter_context(Cluster(1, PATIENT)).bootstrap_servers
        far = f"{address_of(FAR)}:9092"
        settings = {
            "listeners": f"PLAINTEXT://{far},CONTROLLER://127.0.0.1:9093",
            "controller.quorum.voters": "1@127.0.0.1:9093",
        }
        with link.inside(FAR):
            stack.enter_context(Cluster(1, PATIENT | settings))
        is_edge_far = request.param == "at-centre"
        ends = (far, near) if is_edge_far else (near, far)
        yield Sites(link, Pair(*ends, timeout_s=TIMEOUT_S), is_edge_far)


@pytest.mark.soak_except(sites="at-edge")
def test_a_mirror_outlasts_days_without_a_link(sites: Sites, monkeypatch) -> None:
    link, pair, _ = sites
    create(pair.source, "readings", **{"retention.ms": "4d"})
    send(pair.source, "readings", 10)
    pair.copy("readings", "--prefix", "site1.", "--topic-config", "retention.ms=365d")
    options = {"prefix": "site1.", "topic_configs": {"retention.ms": str(365 * DAY_MS)}}
    with sites.running(bytes_per_s_max=64 * 1024, **options) as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        link.cut(BOTH_WAYS, kinds=[CLIENTS])
        with sites.at_edge():
            send(pair.source, "readings", 100, value="x" * 1000, **SMALL_BATCHES)
        eventually(lambda: mirror.report.error and mirror.report.lag_records is None)
        assert not mirror.report.warnings

        # A thread that spins would use all the processor time that it gets.
        used_s = time.process_time()
        time.sleep(TIMEOUT_S)
        assert time.process_time() - used_s < TIMEOUT_S / 2

        with monkeypatch.context() as later:
            later.setattr(reporting, "wall_ms", lambda: topics.wall_ms() + 3 * DAY_MS)
            eventually(lambda: "may soon delete records" in str(mirror.report.warnings))
            assert mirror.report.lag_s is None
            assert 0 < mirror.report.retention_left_s <= DAY_MS / 1000

        link.heal()
        link.slow(BOTH_WAYS, Slowness(delay_s=0.02, jitter_s=0.01, loss=0.02), kinds=[CLIENTS])
        eventually(lambda: mirror.report.lag_records == 0 and mirror.report.error is None)
        assert mirror.outcome is None
        assert not mirror.report.losses
        assert not mirror.report.warnings
        link.heal()
    assert read(pair.target, "site1.readings") == read(pair.source, "readings")


@pytest.mark.parametrize("sites", ["at-edge"], indirect=True)
def test_records_are_merged_once_although_the_link_is_cut(sites: Sites) -> None:
    link, pair, _ = sites
    send(pair.source, "readings", 10)
    pair.copy("readings", "--into", "readings.all", "--rate", "64KiB")
    with sites.running(into="readings.all") as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        link.cut([(FAR, CLIENTS_NODE)], kinds=[CLIENTS])  # Requests arrive, but no responses.
        send(pair.source, "readings", 10, value="late")
        eventually(lambda: mirror.report.error and mirror.report.lag_records is None)
        link.heal()
        eventually(lambda: mirror.report.lag_records == 0 and mirror.report.error is None)
    values = [value for _, _, value, *_ in read(pair.source, "readings")]
    eventually(lambda: [each[2] for each in read(pair.target, "readings.all")] == values)


@pytest.mark.soak_except(sites="at-edge")
def test_requests_shrink_until_they_pass_the_link(sites: Sites, monkeypatch) -> None:
    link, pair, _ = sites
    monkeypatch.setattr(request_size, "BYTES_FIRST", 512 * 1024)
    monkeypatch.setattr(request_size, "SLOW_S", 0.75 * TIMEOUT_S)
    monkeypatch.setattr(request_size, "FAST_S", 0.2 * TIMEOUT_S)
    send(pair.source, "readings", 600, value="x" * 1000, **SMALL_BATCHES)
    link.bytes_per_s = 400_000 / TIMEOUT_S
    with sites.running(interval_s=1) as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        link.bytes_per_s = None
    pair.assert_same("readings")


@pytest.mark.parametrize("sites", ["at-edge"], indirect=True)
def test_a_large_last_batch_may_take_as_long_to_read_as_to_write(sites: Sites, monkeypatch) -> None:
    link, pair, _ = sites
    monkeypatch.undo()
    send(pair.source, "readings", 1, value="x" * 500_000)
    pair.copy("readings")
    send(pair.source, "readings", 1)
    link.bytes_per_s = 400_000 / TIMEOUT_S
    with sites.running() as mirror:
        eventually(lambda: mirror.report.lag_records == 0)
        link.bytes_per_s = None
    pair.assert_same("readings")
