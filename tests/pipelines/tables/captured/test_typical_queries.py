"""The usual reports of a shop run without a word, and have PostgreSQL's rows."""

from __future__ import annotations

from contextlib import closing

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.tables.client import TableClient
from tests.pipelines.jobs.capture.captures import Pipeline

from .test_column_meanings import answer

pytestmark = pytest.mark.long

TABLES = ("customers", "orders")
SCHEMA = """
CREATE TABLE customers (
    id int PRIMARY KEY, name text, email varchar(80), phone text, country char(2), zip text,
    active boolean, born date, tags text[]
);
INSERT INTO customers SELECT n, (array['Ann  Lee', 'bo "B" ray', 'Émile Zola', null])[n % 4 + 1],
    'c' || n || (array['@x.org', '@y.de'])[n % 2 + 1], (array['+1 (555) 01', '123', ''])[n % 3 + 1],
    (array['DE', 'US', null])[n % 3 + 1], '0' || n * 37, n % 3 = 0, date '1980-02-29' + n * 411,
    (array['vip', 'new'])[1:n % 3]
FROM generate_series(1, 20) n;
CREATE TABLE orders (
    id bigint PRIMARY KEY, customer_id int, customer text, status text,
    total numeric(10,2), quantity int,
    created timestamp, shipped timestamp, paid_at timestamptz, details jsonb
);
INSERT INTO orders SELECT n, n % 17 + 1, 'c' || n % 17 || '@x.org',
    (array['new', 'paid', null])[n % 3 + 1],
    n * 7919 % 100000 / 100.0, n % 4 + 1, timestamp '2026-01-01' + n * interval '97 min',
    timestamp '2026-01-02' + n * interval '101 min',
    case when n % 3 = 1 then timestamptz '2026-01-02' + n * interval '1001 min' end,
    jsonb_build_object('n', n % 5, 'channel', (array['web', 'app'])[n % 2 + 1], 'fee', n % 7 + 0.25,
    'gift', n % 2 = 0, 'ship', '{"city": "Brno"}'::jsonb, 'items', array['a', 'b'],
    'day', '2026-01-05')
FROM generate_series(1, 2000) n
"""
QUERIES = (
    "select id, round(total / quantity, 2), total / quantity from orders order by id",
    "select status, avg(total), round(avg(total), 2), avg(quantity) from orders "
    "group by status order by status desc",
    "select customer, sum(total) revenue from orders group by customer "
    "having avg(total) > 499 order by revenue desc limit 5",
    "select round(100.0 * count(*) filter (where status = 'paid') / count(*), 1), "
    "sum(quantity) / count(*), sum(total) / nullif(sum(quantity), 0) from orders",
    "select date_trunc('month', created)::date m, count(distinct customer), "
    "round(avg(extract(epoch from shipped - created)) / 3600, 1) from orders group by 1 order by 1",
    "select id, round(100 * total / sum(total) over (partition by customer), 2), "
    "rank() over (order by total desc), total - lag(total) over (order by id) from orders "
    "order by id",
    "select split_part(customer, '@', 2), upper(status), coalesce(sum(total), 0), "
    "max(details->>'n') from orders group by 1, 2 order by 2",
    "select percentile_cont(0.5) within group (order by quantity), min(customer) from orders "
    "where total > (select avg(total) from orders) and customer like 'c1%'",
    "select extract(dow from created) d, sum(total * (1 - quantity / 100.0)), "
    "case when avg(quantity) >= 2.5 then 'many' else 'few' end from orders group by 1 order by 1",
    "with m as (select extract(month from created) n, sum(total) t from orders group by 1) "
    "select n, round((t - lag(t) over (order by n)) / lag(t) over (order by n) * 100, 2) "
    "from m order by n",
    "select c.name, count(o.id), coalesce(sum(o.total), 0) from customers c left join orders o on"
    " o.customer_id = c.id group by c.id, c.name order by c.id",
    "select c.country, round(avg(o.total), 2) from orders o join customers c on c.id = "
    "o.customer_id group by 1 order by 1",
    "select date_trunc('week', created), count(*), sum(total) from orders group by 1 order by 1",
    "select date_trunc('day', paid_at)::date, count(*) from orders where paid_at is not null "
    "group by 1 order by 1",
    "select id, case when total >= 500 then 'large' when total >= 100 then 'medium' else 'small' "
    "end from orders order by id",
    "select id from customers where name ilike '%ann%' or email like '%@x.org' order by id",
    "select id, lower(trim(email)), length(name), left(name, 1) || '.', replace(name, ' ', '_') "
    "from customers order by id",
    "select id, substring(email from position('@' in email) + 1) from customers order by id",
    "select id, concat(name, ' <', email, '>'), concat_ws(', ', name, country) from customers "
    "order by id",
    "select id, 'INV-' || lpad(id::text, 6, '0') from orders order by id",
    "select id from customers where email ~ '^c[0-9]+@.*\\.org$' order by id",
    "select id from customers where email ~ '(org|com)$' order by id",
    "select id, string_to_array(email, '@') from customers order by id",
    "select id, split_part(email, '.', -1) from customers order by id",
    "select id, to_json(name)::text from customers order by id",
    "select id, to_json(id)::text, to_json(active)::text from customers order by id",
    "select id, to_json(tags)::text from customers order by id",
    "select id, details->>'channel', (details->>'n')::int, details->'ship'->>'city' from orders "
    "order by id",
    "select details->>'channel', sum((details->>'fee')::numeric) from orders group by 1 order by 1",
    "select id, details->'items'->>0 from orders order by id",
    "select id, (details->>'day')::date from orders order by id",
    "select id, cast(total * 100 as bigint), cast(created as date)::text from orders order by id",
    "select id, row_number() over (partition by customer_id order by created desc), sum(total) "
    "over (order by id) from orders order by id",
    "select id, round(avg(total) over (order by id rows between 6 preceding and current row), 2) "
    "from orders order by id",
    "select status, round(100.0 * count(*) / sum(count(*)) over (), 2) from orders group by 1 "
    "order by 1",
    "select count(*) filter (where status = 'paid')::float / count(*) from orders",
    "select round(avg(case when status = 'paid' then 1 else 0 end) * 100, 1) || '%' from orders",
    "select distinct on (customer_id) customer_id, id, total from orders order by customer_id, "
    "created desc",
    "select customer_id, string_agg(status, ', ' order by id), array_agg(id order by id) from "
    "orders group by 1 order by 1",
    "select id from customers c where not exists (select 1 from orders where customer_id = c.id) "
    "order by id",
    "select id, extract(year from age(date '2026-06-01', born)) from customers order by id",
    "select id, (paid_at at time zone 'Europe/Berlin')::date, extract(hour from paid_at) from "
    "orders order by id",
    "select id, make_date(extract(year from created)::int, extract(month from created)::int, 1) "
    "from orders order by id",
    "select id, array_to_string(tags, ','), cardinality(tags) from customers where 'vip' = "
    "any(tags) order by id",
    "select id, (created + quantity * interval '1 day'), created + (quantity || ' "
    "days')::interval from orders order by id",
    "select id, regexp_replace(phone, '[^0-9]', '', 'g') from customers order by id",
)


def test_typical_queries_have_postgresqls_rows(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA)
    pipeline.capture(*TABLES)
    with closing(TableClient(pipeline.servers)) as client:
        for text in QUERIES:
            topics = [pipeline.topic(name) for name in TABLES if name in text]
            found = answer(client, text, latest_rows=topics)
            assert found == (pipeline.database.run(text), []), text

        topics = [pipeline.topic("customers")]
        with pytest.raises(ClientError, match=r"write `\[\^0-9\]`"):
            answer(
                client, r"select regexp_replace(phone, '\D', '') from customers", latest_rows=topics
            )
        with pytest.raises(ClientError, match="only a text in ISO 8601"):
            answer(client, "select (zip || '/3/4')::date from customers", latest_rows=topics)
