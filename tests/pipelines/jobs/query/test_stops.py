"""Whatever could make a total wrong gets a message, and the advice in it works."""

from __future__ import annotations

import pytest

from raftlog import Record
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.queries.groups import commit_offsets
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import BY_MINUTE, BY_PAGE, COUNT, SLOW, Pipeline, at

IDS = "select id from {topic}"
TOTAL = "select sum(id) n from {topic}"


def ids_in(pipeline: Pipeline) -> list[int]:
    return sorted(row["id"] for row in pipeline.rows())


def test_a_changed_query_is_refused_by_default(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1), at(0, id=2))
    pipeline.run(COUNT, *BY_MINUTE)
    for query, *options in (
        (TOTAL, *BY_MINUTE),
        (COUNT, "--window", "2m"),
        (COUNT, *BY_MINUTE, "--key", "n"),
        (COUNT, *BY_MINUTE, "--types", "id=double"),
        (TOTAL, *BY_MINUTE, "--accept-loss"),
    ):
        assert "has the rows of another query" in pipeline.run(query, *options, status=1)
    pipeline.run("select  count(*) n -- A comment.\nfrom {topic};", "--window", "60s")
    assert len(pipeline.read()) == 1

    pipeline.admin.delete_topic(pipeline.target)
    assert "from its start" in pipeline.run(TOTAL, *BY_MINUTE)
    assert pipeline.counts() == {"10:00": 3}


def test_a_query_of_another_topic_is_another_query(pipeline: Pipeline) -> None:
    other = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_b").create()
    other.target = pipeline.target
    pipeline.send(at(0, id=1))
    other.send(at(0, id=2))
    pipeline.run(IDS)
    assert "rows of another query" in other.run(IDS, "--accept-loss", status=1)

    pipeline.admin.delete_topic(pipeline.target)
    other.run(IDS)
    pipeline.send(at(0, id=3))
    assert "rows of another query" in pipeline.run(IDS, status=1)
    assert ids_in(other) == [2]


def test_a_deleted_target_is_filled_again(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1))
    pipeline.run(IDS)
    pipeline.admin.delete_topic(pipeline.target)
    pipeline.send(at(0, id=2))
    pipeline.run(IDS)
    assert ids_in(pipeline) == [1, 2]


def test_the_topic_of_another_program_is_no_target(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1))
    pipeline.admin.create_topic(pipeline.target)
    pipeline.admin.produce(pipeline.target, ["theirs"])
    assert "another program has written" in pipeline.run(IDS, status=1)
    assert len(pipeline.read()) == 1


def test_bad_records_are_set_aside_once(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1))
    pipeline.run(TOTAL, *BY_MINUTE)
    broken = Record("{", key="k", headers={"h": "1"}, partition=0)
    pipeline.send(at(0, id="one"), broken, at(0, id=2))
    printed = pipeline.run(TOTAL, *BY_MINUTE, status=1)
    assert f"it lacks 2 records, which {pipeline.errors} has" in printed

    pipeline.send(at(0, id=4))  # Its window is read again, with the bad record.
    assert "it lacks 2 records" in pipeline.run(TOTAL, *BY_MINUTE, status=1)
    assert pipeline.counts() == {"10:00": 7}
    first, second = pipeline.reasons()
    assert first.startswith(f"{pipeline.source}-0 at offset 1: ")
    assert second.startswith(f"{pipeline.source}-0 at offset 2: ")
    kept = pipeline.read(pipeline.errors)[1]
    assert (kept.key(), kept.value(), kept.headers()[0]) == (b"k", b"{", ("h", b"1"))

    assert "dismissed 2 bad records" in run_here("jobs", "dismiss-bad-records", pipeline.target)[0]
    pipeline.run(TOTAL, *BY_MINUTE)
    pipeline.send(broken)
    assert "dismissed 2 of these" in pipeline.run(TOTAL, *BY_MINUTE, status=1)

    pipeline.admin.delete_topic(pipeline.errors)
    pipeline.run(TOTAL, *BY_MINUTE)


@pytest.mark.parametrize(
    ("query", "options", "expected"),
    [
        ("select code::int n from {topic}", (), [1, 2, 4]),
        ("select sum(code::int) n from {topic}", BY_MINUTE, [3, 7]),
    ],
)
def test_a_failing_cast_costs_only_its_record(
    pipeline: Pipeline, query: str, options: tuple[str, ...], expected: list[int]
) -> None:
    pipeline.send(*(at(0, code=code) for code in ("1", "one", "2", "two")))
    pipeline.run(query, *options, status=1)
    pipeline.send(at(0, code="4"))
    assert "it lacks 2 records" in pipeline.run(query, *options, status=1)
    assert sorted(row["n"] for row in pipeline.rows()) == expected
    first, second = pipeline.reasons()
    assert "at offset 1: the query fails" in first
    assert "'two'" in second


def test_a_failure_of_a_whole_window_stops(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=100), at(0, id=100))
    printed = pipeline.run("select sum(id)::tinyint from {topic}", *BY_MINUTE, status=1)
    assert "no single record is the cause" in printed
    assert not pipeline.read()


def test_a_window_that_retention_has_cut_keeps_its_rows(pipeline: Pipeline) -> None:
    pipeline.send(at(0, 1, id=1), at(0, id=2), at(0, id=3), at(1, id=4))
    pipeline.run(COUNT, *BY_MINUTE)
    pipeline.admin.delete_records({(pipeline.source, 0): 1})
    pipeline.send(at(0, 1, id=5), at(1, id=6))
    printed = pipeline.run(COUNT, *BY_MINUTE, status=1)
    assert "retention has deleted records of its window 2026-01-01T10:00" in printed
    assert pipeline.counts() == {"10:00": 3, "10:01": 2}
    assert len(pipeline.reasons()) == 1


def test_a_cut_window_without_rows_gets_no_wrong_ones(pipeline: Pipeline) -> None:
    query = f"{COUNT} having n < 3"
    pipeline.send(at(0, id=1))
    pipeline.run(query, *BY_MINUTE)
    pipeline.send(at(0, id=2), at(0, id=3))
    pipeline.run(query, *BY_MINUTE)
    pipeline.admin.delete_records({(pipeline.source, 0): 2})
    pipeline.send(at(0, id=4))
    assert "retention has deleted" in pipeline.run(query, *BY_MINUTE, status=1)
    assert pipeline.counts() == {}


def test_a_first_start_warns_of_its_oldest_window(pipeline: Pipeline) -> None:
    pipeline.send(at(0.1, id=1), at(0.5, id=2), at(1, id=3))
    pipeline.admin.delete_records({(pipeline.source, 0): 1})
    assert "may be incomplete" in pipeline.run(COUNT, *BY_MINUTE)


def test_the_warning_names_the_partition_that_has_lost_most(pipeline: Pipeline) -> None:
    pipeline.send(*(at(minute + 0.5, number, id=1) for minute in range(4) for number in (0, 1)))
    pipeline.admin.delete_records({(pipeline.source, 0): 1, (pipeline.source, 1): 3})
    assert "window 2026-01-01T10:03" in pipeline.run(COUNT, *BY_MINUTE)


def test_one_late_record_does_not_hide_the_cut(pipeline: Pipeline) -> None:
    pipeline.send(*(at(minute, id=1) for minute in (5.1, 5.2, 5.3, 6.5, 0)))
    pipeline.admin.delete_records({(pipeline.source, 0): 2})
    assert "window 2026-01-01T10:05" in pipeline.run(COUNT, *BY_MINUTE)


def test_an_emptied_partition_gives_the_warning(pipeline: Pipeline) -> None:
    pipeline.send(at(0.1, 0, id=1), at(0.2, 0, id=2), at(0.5, 1, id=3))
    pipeline.admin.delete_records({(pipeline.source, 0): 2})
    assert "may be incomplete" in pipeline.run(COUNT, *BY_MINUTE)


def test_a_quiet_partition_gives_no_warning_for_todays_window(pipeline: Pipeline) -> None:
    pipeline.send(at(0, 0, id=1), at(0, 1, id=2))
    pipeline.admin.delete_records({(pipeline.source, 0): 1, (pipeline.source, 1): 1})
    pipeline.admin.alter_configs("topic", pipeline.source, configs={"retention.ms": "7d"})
    pipeline.send(Record({"id": 3}, partition=1))
    assert "may be incomplete" not in pipeline.run(COUNT, *BY_MINUTE)


def test_records_that_were_deleted_unread_stop_it(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1))
    pipeline.run(IDS)
    pipeline.send(at(0, id=2), at(0, id=3), at(0, id=4))
    pipeline.admin.delete_records({(pipeline.source, 0): 3})
    assert "the offsets 1 to 2 were deleted before" in pipeline.run(IDS, status=1)
    assert "continuing after this loss" in pipeline.run(IDS, "--accept-loss")
    pipeline.run(IDS)
    assert ids_in(pipeline) == [1, 4]


@pytest.mark.parametrize("loss", ["expired", "reset", "one reset"])
def test_a_lost_position_stops_it(pipeline: Pipeline, loss: str) -> None:
    pipeline.send(at(0, id=1), at(0, 1, id=2))
    pipeline.run(COUNT, *BY_MINUTE)
    if loss == "expired":
        pipeline.admin.delete_group(pipeline.group)
    else:  # Kafka's own tools do not refuse this.
        numbers = range(3) if loss == "reset" else [1]
        offsets = {TopicPartition(pipeline.source, number): 0 for number in numbers}
        commit_offsets(pipeline.admin._brokers, pipeline.group, offsets)
    pipeline.send(at(0, id=3))
    assert "they have expired or were reset" in pipeline.run(COUNT, *BY_MINUTE, status=1)
    pipeline.run(COUNT, *BY_MINUTE, "--accept-loss")
    pipeline.run(COUNT, *BY_MINUTE)
    assert pipeline.counts() == {"10:00": 3}


def test_a_reset_is_refused_and_its_advice_computes_the_rows_again(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1), at(0, 1, id=2))
    pipeline.run(IDS)
    reset = ("groups", "reset-offsets", pipeline.group, "--to-earliest", "--execute")
    _, printed = run_here(*reset, "-b", pipeline.servers, status=1)
    pipeline.run(IDS)
    run_here(*printed.split("`")[1].split()[1:], "--yes", "-b", pipeline.servers)
    assert "from its start" in pipeline.run(IDS)
    assert ids_in(pipeline) == [1, 2]


def test_a_window_beyond_the_memory_limit_stops_it(pipeline: Pipeline) -> None:
    query = "select count(page) n from {topic}"
    pipeline.send(*(at(0, page="x" * 1000) for _ in range(200)))
    printed = pipeline.run(query, *BY_MINUTE, "--memory", "100KiB", status=1)
    assert "the window 2026-01-01T10:00" in printed
    assert "Raise --memory" in printed
    assert not pipeline.read()
    pipeline.run(query, *BY_MINUTE, "--memory", "1MiB")
    assert pipeline.counts() == {"10:00": 200}


def test_rows_with_the_same_key_stop_it(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1, page="/", ms=900), at(0, id=2, page="/", ms=900))
    for options in (BY_MINUTE, BY_PAGE):
        assert "have the same key" in pipeline.run(SLOW, *options, status=1)
    pipeline.run(SLOW, *BY_PAGE, "--key", "id")
    assert ids_in(pipeline) == [1, 2]


def test_a_row_that_the_target_refuses_stops_it(pipeline: Pipeline) -> None:
    query = "select repeat('x', id) || md5(id::text) padding, id from {topic}"
    pipeline.admin.create_topic(pipeline.target, configs={"max.message.bytes": 1000})
    pipeline.send(at(0, id=1), at(0, id=500_000))
    assert "raise max.message.bytes" in pipeline.run(query, status=1)
    pipeline.admin.alter_configs("topic", pipeline.target, configs={"max.message.bytes": 10**6})
    pipeline.run(query)
    assert ids_in(pipeline) == [1, 500_000]
