"""Version 1 of what workers store. The samples never change: later releases must read them.

The group `events` is ordered, so its worker has written its dead letter. Its partition 1 is held
up. The group `jobs` is a share group, so a broker has written its letter.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin, work
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.holdups import Holdup, Presence
from raftlog.clients.admin.queries.groups import Commit, commit_offsets
from raftlog.testing import Cluster
from raftlog.types import JobRecord
from tests.in_process import run_here
from tests.released.stored_group import load_group
from tests.waiting import WAIT_S

HELD = Path(__file__).parent / "held-record-1"


@pytest.fixture
def servers() -> Iterator[str]:
    with Cluster(1) as cluster:
        yield cluster.bootstrap_servers


@pytest.fixture
def admin(servers: str) -> Iterator[Admin]:
    with Admin(servers, timeout_s=WAIT_S) as connected:
        yield connected


def jobs_of(servers: str, group: str) -> list[JobRecord]:
    jobs: list[JobRecord] = []
    work(
        group,
        jobs.append,
        group=group,
        ordered=group == "events",
        until_empty=True,
        bootstrap_servers=servers,
        timeout_s=WAIT_S,
    )
    return jobs


def test_an_ordered_worker_continues_with_the_next_attempt(servers: str, admin: Admin):
    load_group(servers, admin, "workers-1/events.json")
    (finding,) = (each for each in admin.diagnose() if "held up" in each.text)
    assert "partition events-1" in finding.text
    assert "attempt 2 failed with KeyError" in finding.meaning
    attempts = [(job.value, job.attempt) for job in jobs_of(servers, "events")]
    assert attempts == [(b"failing", 3), (b"waiting", 1)]


@pytest.mark.parametrize("group", ["events", "jobs"])
def test_a_dead_letter_has_its_reason_and_the_headers_of_its_job(
    servers: str, admin: Admin, group: str
):
    load_group(servers, admin, f"workers-1/{group}.json")
    admin.create_topic(group, if_not_exists=True)
    listing, _ = run_here("groups", "dismiss-dead-letters", group, "--dry-run", "-b", servers)
    assert "Reject: no such customer" in listing
    assert "worker-1" in listing

    assert admin.retry_dead_letters(group).count == 1
    (job,) = (each for each in jobs_of(servers, group) if each.value == b"rejected")
    assert (job.topic, job.partition, job.offset, job.key) == (group, 0, 0, b"k")
    assert job.headers == (("trace", b"7"), ("empty", None))
    # A handler sees no header with the prefix of dead letters, but other clients do.
    (retried,) = admin.consume(f"retry.{group}.{group}")
    assert dict(retried.headers)["__dlq.errors.host"] == b"upstream"


def test_the_zeros_of_a_commit_tell_the_presence():
    texts = json.loads((Path(__file__).parent / "workers-1/commits.json").read_text())
    holdups = [
        Holdup(0, "", Presence.LEFT),
        Holdup(0, "", Presence.WORKING),
        Holdup(10, "it failed", Presence.WORKING),
        Holdup(0, "", Presence.LONG_JOB),
        Holdup(2, "it failed", Presence.HANGING),
    ]
    assert list(map(Holdup.parse, texts)) == holdups
    assert list(map(str, holdups)) == texts  # Release 0.5.0 reads no other form.


def test_more_zeros_tell_an_unintended_end_and_a_growing_backlog():
    assert Holdup.parse("raftlog work 1 00000 ") == Holdup(presence=Presence.TERMINATED)
    assert Holdup.parse("raftlog work 1 000000 ") == Holdup(presence=Presence.BEHIND)
    assert Holdup.parse("raftlog work 1 0000000 ") == Holdup(presence=Presence.TERMINATED_BEHIND)


def test_the_first_words_of_a_problem_tell_that_the_worker_died():
    holdup = Holdup.parse((HELD / "worker-died.txt").read_text().strip())
    assert (holdup.failures, holdup.has_worker_died) == (1, True)


def test_the_details_of_a_commit():
    texts = json.loads((HELD / "commits.json").read_bytes())
    waiting = Holdup(1, hold_id=7, due_ms=4_102_444_800_000)
    assert [Holdup.parse(Commit(0, text).unmarked_metadata) for text in texts.values()] == [
        Holdup(2, "it failed", Presence.WORKING, hold_id=7),
        Holdup(presence=Presence.WORKING, turn_size=1),
        waiting,
        waiting,
    ]


def test_a_request_skips_a_waiting_record(servers: str, admin: Admin):
    nested = b'{"other":' + b"[" * 100_000
    requests = [b"not a request", nested, (HELD / "skip.json").read_bytes()]
    for topic, values in {"events": [b"held", b"next"], "retry.events.__skips": requests}.items():
        admin.create_topic(topic, partitions=1)
        admin.produce(topic, values)
    metadata = json.loads((HELD / "commits.json").read_bytes())["on a standby"]
    commit_offsets(admin._brokers, "events", {TopicPartition("events", 0): 0}, metadata)
    assert [job.value for job in jobs_of(servers, "events")] == [b"next"]
    assert [letter.value for letter in admin.consume("dlq.events")] == [b"held"]
