"""The loads of `scripts/bench traffic`, and how its figures reach README."""

import sys
from collections import Counter
from contextlib import closing

import pytest
from benchmarks.shared import three_busy_nodes
from benchmarks.traffic import counts, table
from benchmarks.traffic.loads import CONFLUENT, Clients, Delivered, connected
from benchmarks.traffic.shapes import SHAPES, Shape
from clusters.local_cluster import LocalCluster, flushing
from manual import comparison_summary, pages
from manual.figures import markdown_table
from manual.markdown import between


@pytest.mark.parametrize("shape", SHAPES.values(), ids=SHAPES)
def test_a_seed_varies_a_load_but_not_its_kind(shape):
    varied = [shape.varied(seed) for seed in range(1, 30)]
    assert shape.varied(0) == shape
    assert varied == [shape.varied(seed) for seed in range(1, 30)]
    for field in Shape._fields:
        values = {getattr(each, field) for each in varied}
        assert (len(values) > 1) == (field in ("records_per_s", "partitions", "record_bytes"))
    assert all(each.partitions >= each.consumers for each in varied)


def test_a_system_gets_no_figure_for_what_it_does_not_count():
    counted = Counter({counts.CPU_MS: 50, counts.WAKE_UPS: 300, counts.FETCHES: 200})
    figures = table.paced_figures(Delivered(100, 0, 1.0, 7.0, 20.0), counted)
    row = table.Row("load", [figures])
    columns = (table.CPU, counts.WAKE_UPS, counts.FLUSHES, *table.SHARES)
    assert row.cells(columns) == ["load", "500", "3.0", "-", "-", "-"]


def test_readme_begins_with_the_traffic_and_shows_its_losses():
    ours = dict(zip(table.TIMES, (7.0, 20.0, 800.0, 20_000.0), strict=True))
    theirs = dict(zip(table.TIMES, (14.0, 10.0, 1600.0, 40_000.0), strict=True))
    rows = [table.Row(shape.label, [ours, theirs]).cells(table.TIMES) for shape in SHAPES.values()]
    assert rows[0][1:] == ["7.0 / 14", "**20 / 10**", "800 / 1,600", "**20,000 / 40,000**"]
    content = markdown_table(["load", *table.TIMES], rows)
    page = between(pages.benchmarks_page(), comparison_summary.TRAFFIC_MARKER, content)
    lines = comparison_summary.speeds(page).splitlines()[2:5]
    assert [line.split(" | ", 1)[1] for line in lines] == [
        "7.0 ms |  | 14 ms |  | 2.0 |",
        "800 µs |  | 1,600 µs |  | 2.0 |",
        "20,000 records/s |  | 40,000 records/s |  | **0.50, behind** |",
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="the counts are those of Linux")
def test_each_group_gets_each_record_and_the_nodes_count_the_requests():
    shape = Shape(200, 6, groups=2, is_copied=True, is_encrypted=True)
    with (
        three_busy_nodes(flushing(LocalCluster, shares=True)) as cluster,
        closing(Clients(CONFLUENT)) as clients,
        connected(clients, cluster, shape) as load,
    ):
        delivered, counted = load.run(0.5)
    assert delivered.records > 50
    assert 0 < delivered.median_ms <= delivered.p99_ms
    assert counted[counts.GENERAL_PRODUCES] < counted[counts.PRODUCES]
    assert 0 < counted[counts.GENERAL_FETCHES] < counted[counts.FETCHES]
