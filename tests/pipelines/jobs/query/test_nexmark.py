"""Each kind of query in the Nexmark benchmark is equal to DuckDB's answer, or refused.

The queries are written for this test, from what each one asks of an auction site.
"""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from raftlog import Admin, Record
from raftlog.testing import Cluster
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import MINUTE_MS, Pipeline, at

DAY_MS = 24 * 60 * MINUTE_MS
PER_RECORD = {
    "q0 pass through": "select auction, bidder, price, channel, url from {topic}",
    "q1 currency": "select auction, bidder, price * 0.908 euros, _timestamp sent from {topic}",
    "q2 selection": "select auction, price from {topic} where auction % 3 = 0",
    "q10 log by time": "select auction, strftime(_timestamp, '%Y-%m-%d') as day, "
    "strftime(_timestamp, '%H:%M') clock from {topic}",
    "q13 side input": "select auction, price, label from {topic} b join 'LABELS' l "
    "on b.auction % 4 = l.code",
    "q14 calculation": "select auction, case when hour(_timestamp) between 8 and 18 then 'day' "
    "else 'night' end shift, len(url) - len(replace(url, 'a', '')) letters from {topic} "
    "where price * 0.908 between 100 and 700",
    "q21 channel id": "select bidder, case lower(channel) when 'app' then '0' else "
    "regexp_extract(url, 'channel=([^&]*)', 1) end channel_id from {topic}",
    "q22 directories": "select split_part(url, '/', 4) one, split_part(url, '/', 5) two "
    "from {topic}",
}
# Each has its window and its key. Without the window, it is refused.
PER_WINDOW = {
    "q5 hot items": (
        "with counts as (select auction, count(*) n from {topic} group by auction) "
        "select * from counts where n = (select max(n) from counts)",
        MINUTE_MS,
        "auction",
    ),
    "q7 highest bid": (
        "select id, bidder, price from {topic} where price = (select max(price) from {topic})",
        MINUTE_MS,
        "id",
    ),
    "q12 bids of each bidder": (
        "select bidder, count(*) n from {topic} group by bidder",
        10_000,
        "bidder",
    ),
    "q15 daily report": (
        "select count(*) n, count(*) filter (price < 100) cheap, count(distinct bidder) bidders, "
        "count(distinct auction) filter (price >= 900) dear from {topic}",
        DAY_MS,
        None,
    ),
    "q16 channel report": (
        "select channel, max(strftime(_timestamp, '%H:%M')) latest, count(distinct bidder) bidders "
        "from {topic} group by channel",
        DAY_MS,
        "channel",
    ),
    "q17 auction report": (
        "select auction, min(price) low, max(price) high, avg(price) mean, sum(price) total "
        "from {topic} group by auction",
        DAY_MS,
        "auction",
    ),
    "q18 last bid": (
        "select bidder, auction, price from {topic} qualify row_number() over "
        "(partition by bidder, auction order by _timestamp desc, id) = 1",
        DAY_MS,
        "bidder,auction",
    ),
    "q19 top bids": (
        "select auction, price, row_number() over (partition by auction order by price desc, id) "
        "place from {topic} qualify place <= 3",
        DAY_MS,
        "auction,place",
    ),
}
WINNING = (
    "select a.id, seller, category, max(price) final, max(b._timestamp) sold from auctions a "
    "join bids b on a.id = b.auction group by all"
)
OF_TWO_STREAMS = {
    "q3 local sellers": "select name, a.id from auctions a join people p on seller = p.id",
    "q4 price by category": f"select category, avg(final) from ({WINNING}) group by category",
    "q6 price by seller": f"select seller, avg(final) over (partition by seller order by sold "
    f"rows 9 preceding) from ({WINNING})",
    "q8 new sellers": "select id, name from people where id in (select seller from auctions)",
    "q9 winning bids": WINNING,
    "q20 bids with auctions": "select price, category from bids join auctions a on auction = a.id",
}
SESSIONS = (  # q11
    "select bidder, session, count(*) from (select bidder, sum(is_new::int) over "
    "(partition by bidder order by _timestamp) as session from (select bidder, _timestamp, "
    "_timestamp - lag(_timestamp) over (partition by bidder order by _timestamp) "
    "> interval 10 second is_new from {topic})) group by all"
)


def bids(random: Random, ids: range) -> list[Record]:
    return [
        at(
            random.uniform(0, 3) + random.choice((0, 0, 0, 13.99 * 60)),  # Some around midnight.
            random.randrange(3),
            id=number,
            auction=random.randrange(8),
            bidder=random.randrange(5),
            price=random.randrange(1000),
            channel=random.choice(("App", "web", "mail")),
            url=f"https://shop.example/a{number % 7}/b{number % 3}/item?channel={number % 5}&x=1",
        )
        for number in ids
    ]


def run_twice(pipeline: Pipeline, query: str, *options: str) -> None:
    random = Random(0)
    for ids in (range(60), range(60, 120)):
        pipeline.send(*bids(random, ids))
        pipeline.run(query, *options)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.query.steps.STEP_OFFSETS_MAX", 35)


@pytest.fixture(scope="module")
def site(cluster: Cluster, admin: Admin) -> Pipeline:
    for name, records in {
        "people": [at(0, id=1, name="Ada")],
        "auctions": [at(0, id=1, seller=1, category=2)],
        "bids": bids(Random(0), range(5)),
    }.items():
        pipeline = Pipeline(cluster.bootstrap_servers, admin, name).create()
        pipeline.send(*records)
    return pipeline


@pytest.mark.long
@pytest.mark.parametrize("name", PER_RECORD)
@pytest.mark.soak_except(name=["q0 pass through", "q1 currency", "q2 selection", "q10 log by time"])
def test_a_query_of_single_records_is_equal(pipeline: Pipeline, tmp_path: Path, name: str) -> None:
    (labels := tmp_path / "labels.csv").write_text("code,label\n0,art\n1,cars\n1,boats\n")
    query = PER_RECORD[name].replace("LABELS", labels.as_posix())
    run_twice(pipeline, query)
    pipeline.assert_equal(query)


@pytest.mark.long
@pytest.mark.parametrize("name", PER_WINDOW)
@pytest.mark.soak_except(
    name=["q5 hot items", "q7 highest bid", "q12 bids of each bidder", "q15 daily report"]
)
def test_a_query_of_windows_is_equal(pipeline: Pipeline, name: str) -> None:
    query, window_ms, key = PER_WINDOW[name]
    run_twice(pipeline, query, "--window", f"{window_ms}ms", *(("--key", key) if key else ()))
    pipeline.assert_equal(query, window_ms)


@pytest.mark.parametrize("name", [*PER_WINDOW, "q11 sessions"])
@pytest.mark.soak_except(
    name=[
        "q16 channel report",
        "q17 auction report",
        "q18 last bid",
        "q19 top bids",
        "q11 sessions",
    ]
)
def test_without_a_window_it_is_refused(site: Pipeline, name: str) -> None:
    query = PER_WINDOW[name][0] if name in PER_WINDOW else SESSIONS
    assert judge.answer(query, site.read("bids"))
    assert "would depend on how many records" in site.run(query, status=2)


@pytest.mark.parametrize("name", OF_TWO_STREAMS)
@pytest.mark.parametrize("options", [(), ("--window", "1m")])
@pytest.mark.soak_except(
    "options0-q3 local sellers",
    "options0-q6 price by seller",
    "options0-q9 winning bids",
    "options1-q4 price by category",
    "options1-q8 new sellers",
    "options1-q20 bids with auctions",
)
def test_a_join_of_streams_is_refused(site: Pipeline, name: str, options: tuple[str, ...]) -> None:
    assert "reads one topic" in site.run(OF_TWO_STREAMS[name], *options, status=2)
