"""A job that needs every event of a captured table stops if compaction has overtaken it."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest

from raftlog import Admin, Record
from raftlog.base.ids import MIRROR_CAUGHT_UP_CONFIG, NO_UUID
from raftlog.clients.records.captured.values import COLUMNS_HEADER
from raftlog.pipelines.jobs import missed_events
from raftlog.pipelines.jobs.missed_events import EventGuard
from raftlog.pipelines.jobs.runtime.consent import Consent
from raftlog.pipelines.jobs.runtime.work import Decisions, PossibleLoss
from raftlog.pipelines.tables.scan import Chunk, Topic
from raftlog.pipelines.tables.unpacking import RAW
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.waiting import eventually

HEADERS = [(COLUMNS_HEADER, b'{"id": "integer"}')]
EAGER = {"cleanup.policy": "compact", "segment.ms": 1000, "min.cleanable.dirty.ratio": 0}
DAY_MS = 86_400_000
PROBLEM = "compaction has removed events"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, {"log.cleaner.backoff.ms": 200}) as started:
        yield started


def test_jobs_stop_until_the_loss_is_accepted(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object) -> None:
        raise PossibleLoss("interrupted")

    def send() -> None:
        event = json.dumps({"op": "u", "source": {}, "after": {"id": 1}})
        admin.produce("events", [Record(event, key="1", headers=HEADERS)], transactional_id="t")
        admin.produce("plain", [Record(event, key="1")])

    def is_compacted() -> bool:
        cluster.clock.advance(seconds=2)
        send()
        return cluster.records("events")[0].offset > 2 and cluster.records("plain")[0].offset > 1

    def run(job: str, name: str, *options: str, topic: str = "events", status: int = 0) -> str:
        words = {
            "sink": (topic, "--delta", str(tmp_path / name)),
            "sql": (f"select op from {topic}", "--into", name),
        }[job]
        common = ("--until-end", "-b", cluster.bootstrap_servers)
        return run_here(job, *words, *common, *options, status=status)[1]

    with closing(Admin(cluster.bootstrap_servers)) as admin:
        admin.create_topics(["events", "plain"], partitions=1, configs=EAGER)
        send()
        eventually(lambda: cluster.records("events"))
        for job in ("sink", "sql"):
            run(job, "old")
            run(job, "other", topic="plain")
        eventually(is_compacted, "compaction")

    for job in ("sink", "sql"):
        assert PROBLEM in run(job, "old", status=1)
        assert PROBLEM in run(job, "old", "--accept-loss")
        # The first run of a new job ends during its first copy.
        with monkeypatch.context() as patch:
            patch.setattr(EventGuard, "missed", interrupt)
            assert "interrupted" in run(job, "new", status=1)
        assert PROBLEM not in run(job, "new")
        assert PROBLEM not in run(job, "other", topic="plain")


@pytest.mark.parametrize(
    ("configs", "age_days", "is_missed"),
    [
        (EAGER, 0, True),
        ({MIRROR_CAUGHT_UP_CONFIG: "1", "min.compaction.lag.ms": 2 * DAY_MS} | EAGER, 1, False),
        ({MIRROR_CAUGHT_UP_CONFIG: "1", "min.compaction.lag.ms": 2 * DAY_MS} | EAGER, 3, True),
        ({MIRROR_CAUGHT_UP_CONFIG: "1", "cleanup.policy": "delete"}, 9, False),
        ({}, 6, False),
        ({}, 8, True),
    ],
)
def test_the_markers_that_a_mirror_leaves_out_are_no_loss(
    configs: dict[str, Any], age_days: int, is_missed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(missed_events, "visible_configs", lambda *_: {"t": configs})
    time_ms = int(time.time() * 1000) - age_days * DAY_MS
    cells = (0, 1, time_ms, b"1", b"{}", HEADERS)
    raw = pa.RecordBatch.from_pylist([dict(zip(RAW.names, cells, strict=True))], RAW)
    fake: Any = SimpleNamespace(brokers=None, is_compacted=lambda _: True)
    topic = Topic("t", NO_UUID, {0: range(2)})
    problem = EventGuard(fake, Consent()).missed(topic, fake, Chunk(raw, topic.offsets), ())
    assert (problem is not None) == is_missed


def test_an_accepted_id_covers_the_backlog_but_no_later_loss() -> None:
    def accept(offset: int, *ids: str) -> None:
        consent = Consent(decisions=Decisions(job="copy", accepted_ids=frozenset(ids)))
        unused: Any = None
        EventGuard(unused, consent).accept("", "", Topic("t", NO_UUID, {0: range(9)}), {0: offset})

    with pytest.raises(PossibleLoss) as stop:
        accept(2)
    accepted = str(stop.value.figures["loss"])
    accept(8, accepted)
    with pytest.raises(PossibleLoss):
        accept(9, accepted)
