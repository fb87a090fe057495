"""Queries between other programs: behind a capture or another query, and in front of a sink."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from typing import Any

import pytest

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.in_process import outcome_of, run_here

TopicWith = Callable[..., str]
MINUTE_MS = 60_000
EARLIER_MS = (int(time.time() * 1000) // MINUTE_MS - 100) * MINUTE_MS


def event(minute: int = 0, **fields: object) -> Record:
    return Record(value=json.dumps(fields).encode(), timestamp_ms=EARLIER_MS + minute * MINUTE_MS)


def catch_up(query: str, target: str, *options: str, status: int = 0) -> str:
    """Run a query to the end of its source, and return its messages."""
    return run_here("sql", query, "--into", target, "--until-end", *options, status=status)[1]


def rows_of(query: str, *options: str) -> list[tuple[Any, ...]]:
    output, _ = run_here("sql", query, "--format", "json", *options)
    return [tuple(json.loads(line).values()) for line in output.splitlines()]


def values_in(cluster: Cluster, topic: str) -> list[Any]:
    return [json.loads(record.value or b"") for record in cluster.records(topic)]


def config_of(topic: str, name: str) -> str:
    output, _ = run_here("configs", "get", "topic", topic)
    return next(line.split()[1] for line in output.splitlines() if line.startswith(name))


@pytest.mark.parametrize(
    "query",
    [
        "select id from {} where id > 0",
        "from {0} select id where id = 1 union all select id from {0} where id > 1",
        pytest.param(
            "with kept as (from {} where id > 0) select id from kept where id in (select id)",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_windows_after_a_filter_have_the_times_of_the_records(topic_with: TopicWith, query: str):
    source = topic_with(event(0, id=0), event(0, id=1), event(0, id=2), event(5, id=3))
    catch_up(query.format(source), f"{source}_kept")
    catch_up(f"select count(*) n from {source}_kept", f"{source}_n", "--window", "1m")
    assert rows_of(f"select epoch_ms(window_start), n from {source}_n order by all") == [
        (EARLIER_MS, 2),
        (EARLIER_MS + 5 * MINUTE_MS, 1),
    ]


def test_a_subquery_that_hides_the_times_is_refused(cluster: Cluster, topic_with: TopicWith):
    source = topic_with(event(id=1))
    query = f"select id from (select id from {source})"
    messages = catch_up(query, f"{source}_out", status=2)
    assert "select _timestamp in each subquery" in " ".join(messages.split())
    catch_up(f"select id from (select id, _timestamp from {source})", f"{source}_out")
    assert values_in(cluster, f"{source}_out") == [{"id": 1}]


def test_fields_that_were_only_null_are_passed_on(
    cluster: Cluster, admin: Admin, topic_with: TopicWith
):
    """The snapshot of a capture has no `before` and no transaction id, but its changes have."""
    snapshot = {"before": None, "after": {"id": 1, "note": None, "tags": []}, "tx": None}
    change = {"before": {"id": 1}, "after": {"id": 1, "note": "hi", "tags": [4]}, "tx": 763}
    source = topic_with(event(0, **snapshot))
    queries = {
        f"{source}_all": f"select * from {source}",
        f"{source}_ids": f"select after.id from {source}",
    }
    for target, query in queries.items():
        catch_up(query, target)
    admin.produce(source, [event(0, **change)])
    for target, query in queries.items():
        catch_up(query, target)

    assert values_in(cluster, f"{source}_all") == [snapshot, change]
    assert values_in(cluster, f"{source}_ids") == [{"id": 1}, {"id": 1}]
    assert rows_of(f"select tx + 1, before.id from {source}_all where after.note = 'hi'") == [
        (764, 1)
    ]


def test_a_named_field_without_a_value_gets_a_warning(topic_with: TopicWith):
    source = topic_with(event(id=1, coupon=None))
    assert "coupon has had no value yet" in catch_up(f"select coupon from {source}", f"{source}_c")


def test_targets_keep_what_their_readers_need(cluster: Cluster, admin: Admin):
    cluster.create_topic("customers", config={"cleanup.policy": "compact"})
    admin.produce("customers", [Record(key=b"1", value=b'{"id": 1}')])
    count = "select count(*) n from {}"
    messages = catch_up(count.format("customers"), "counts", "--window", "1m", status=2)
    assert "a query without --window" in messages

    catch_up("select id from customers", "ids")
    catch_up(count.format("ids"), "counts", "--window", "1m")
    assert config_of("ids", "retention.ms") == "-1"
    assert config_of("counts", "delete.retention.ms") == str(7 * 24 * 3600 * 1000)


def test_a_new_target_does_not_lack_the_bad_records_of_the_old_one(
    admin: Admin, topic_with: TopicWith
):
    source = topic_with(event(price=10))
    query = f"select price from {source}"
    target = f"{source}_out"
    as_long = ("--types", "price=long")
    catch_up(query, target, *as_long)
    admin.produce(source, [event(price="9.5")])
    catch_up(query, target, *as_long, status=1)
    assert "it lacks 1 record" in catch_up(query, target, *as_long, status=1)

    admin.delete_topics(target)
    catch_up(query, target, "--types", "price=double")
    assert rows_of(f"select sum(price) from {target}") == [(19.5,)]


def test_doctor_does_not_take_a_query_for_a_consumer(admin: Admin, topic_with: TopicWith):
    """It would advise to reset the offsets, which have the query's types."""
    source = topic_with(event(id=1))
    catch_up(f"select id from {source}", f"{source}_out")
    admin.produce(source, [event(id=2), Record(value=b'{"id": 3}')])
    _, output, messages = outcome_of("doctor")  # The queries of other tests have problems.
    assert f"job {source}_out ended" in output + messages
    assert f"sql-{source}_out" not in output + messages


@pytest.mark.parametrize(
    "options", [pytest.param((), marks=pytest.mark.soak), ("--window", "1m", "--key", "id")]
)
def test_later_fields_reach_the_end_of_a_chain(
    admin: Admin, topic_with: TopicWith, options: tuple[str, ...]
):
    source = topic_with(event(id=1, user={"name": "ann"}))

    def run_chain() -> None:
        catch_up(f"select * from {source}", f"{source}_a")
        catch_up(f"select * from {source}_a", f"{source}_b", *options)

    run_chain()
    admin.produce(source, [event(id=2, user={"name": "bo", "age": 30}, price=10)])
    run_chain()
    admin.produce(source, [event(id=3, price=9.5, city="Oslo")])
    run_chain()
    latest = ("--latest", f"{source}_b") if options else ()
    assert rows_of(f"select id, user.age, price, city from {source}_b order by id", *latest) == [
        (1, None, None, None),
        (2, 30, 10.0, None),
        (3, None, 9.5, "Oslo"),
    ]


@pytest.mark.parametrize(
    "nulls", [pytest.param({}, marks=pytest.mark.soak), {"coupon": None}], ids=["absent", "null"]
)
def test_a_later_field_may_resemble_a_word_of_the_query(
    admin: Admin, topic_with: TopicWith, nulls: dict[str, None]
):
    source = topic_with(event(id=1, kind="view", user={"name": "ann"}, **nulls))
    query = f"select * from {source} where id > 0 and kind in ('view', 'coupon')"
    query += " and user.name is distinct from 'bot'"
    catch_up(query, f"{source}_out")
    admin.produce(source, [event(id=2, kind="coupon", coupon=5, user={"id": 7})])
    catch_up(query, f"{source}_out")
    assert rows_of(f"select coupon + user.id from {source}_out where id = 2") == [(12,)]


def test_a_field_that_cannot_be_added_sets_its_record_aside(
    cluster: Cluster, admin: Admin, topic_with: TopicWith
):
    source = topic_with(event(id=1))
    query = f"select *, 2 * id as twice from {source}"
    catch_up(query, f"{source}_out")
    admin.produce(source, [event(0, id=2, twice="x")])
    assert "lacks 1 record" in catch_up(query, f"{source}_out", status=1)
    assert values_in(cluster, f"{source}_out") == [{"id": 1, "twice": 2}]
