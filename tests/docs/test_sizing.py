"""The page on sizing: its examples follow from its own formula and costs.

The fit must also recover costs that are known.
"""

from __future__ import annotations

import re
from dataclasses import asdict, replace
from typing import Any

import pytest
from benchmarks import sizing_page
from benchmarks.sizing import FITTED, parse_workload, predicted
from benchmarks.sizing_fit import fit
from benchmarks.sizing_formula import Costs, Measured, Workload, counts, needs
from raftlog_cli.commands.docs import read_page

from raftlog.clients.connection.errors import ClientError
from tests.manual_pages import blocks

PAGE = read_page("sizing")
NETWORK = {
    "produced kB": 1000.0,
    "replicated kB": 1000.0,
    "consumed kB": 1000.0,
    "produce request": 100.0,
}


def made_up_cost(name: str) -> float:
    if "record" in name:
        return 0.1
    return 2.0 if "kB" in name else 50.0


KNOWN = Costs(0.0004, {name: made_up_cost(name) for name in counts(Workload(1, 1), 0)}, NETWORK)


def row(name: str) -> list[float]:
    """Return the figures in a row of the page's examples."""
    cells = re.findall(
        rf"^\| {re.escape(name)} \| (.*) \|$",
        PAGE.partition("<!-- examples -->")[2],
        re.MULTILINE,
    )[0]
    return [float(cell.replace(",", "")) for cell in cells.split(" | ")]


@pytest.mark.parametrize("column", range(len(sizing_page.EXAMPLES)))
def test_a_reader_who_follows_the_page_gets_its_examples(column: int) -> None:
    page: dict[str, Any] = {"__name__": __name__}
    exec(next(text for language, text in blocks(PAGE) if language == "python"), page)
    costs = sizing_page.costs_of(PAGE)
    wanted = asdict(list(sizing_page.EXAMPLES.values())[column])

    def units(brokers: float) -> dict[str, float]:
        return page["counts"](page["Workload"](**{**wanted, "brokers": brokers}), costs.turn_s)

    def cores(brokers: float) -> float:
        return sum(count * costs.cpu_us[name] for name, count in units(brokers).items()) / 1e6

    brokers = row("brokers")[column]
    sent = sum(
        count * costs.network_bytes[name]
        for name, count in units(brokers).items()
        if name != "produced kB"
    )
    written_kb = units(brokers)["produced kB"] * 3
    assert cores(brokers) <= 0.7 * brokers
    assert brokers == max(3, row("machines for disk space")[column]) or cores(brokers - 1) > 0.7 * (
        brokers - 1
    )
    assert row("cores")[column] == pytest.approx(cores(brokers), rel=0.006)
    assert row("sent by all brokers, Gbit/s")[column] == pytest.approx(sent * 8 / 1e9, rel=0.006)
    assert row("written to all disks, MB/s")[column] == pytest.approx(written_kb / 1000, rel=0.006)
    assert row("stored, TB")[column] == pytest.approx(written_kb / 2 * 3 * 86_400 / 1e9, rel=0.006)


def test_the_fit_finds_known_costs_and_the_page_keeps_them() -> None:
    measured = {load: Measured(load, needs(load, KNOWN), 0.0) for load in FITTED}
    # It has filled no new block.
    measured[FITTED[0]] = Measured(FITTED[0], needs(FITTED[0], KNOWN)._replace(disk_bytes=0), 0.0)
    found = fit(measured)
    assert found.turn_s == KNOWN.turn_s
    assert found.cpu_us == pytest.approx(KNOWN.cpu_us, rel=0.02)
    read = sizing_page.costs_of(
        f"<!-- costs -->\n{sizing_page.cost_table(found, measured.values())}"
    )
    assert [needs(load, read) for load in FITTED] == [
        pytest.approx(needs(load, found)) for load in FITTED
    ]


def test_the_predicted_workloads_are_not_fitted() -> None:
    assert not set(predicted()) & set(FITTED)


def test_a_miss_a_slow_producer_and_a_busy_machine_are_shown() -> None:
    load = Workload(1000, 100)
    reached = replace(load, records_per_s=500)
    text = sizing_page.predictions(KNOWN, {load: [Measured(reached, needs(reached, KNOWN), 1.0)]})
    assert "0 of these 3 predictions" in text
    assert "reached only 50 %" in text
    assert "other programs used 1.0 cores" in text


def test_a_prediction_is_compared_with_the_median_sample() -> None:
    load = Workload(1000, 100)
    samples = [
        Measured(load, needs(load, KNOWN)._replace(cores=cores), 0.0) for cores in (0.9, 0.1, 0.2)
    ]
    text = sizing_page.predictions(KNOWN, {load: samples})
    assert " / 0.2 (" in text
    assert "| 0.1 to 0.9 |" in text


def test_a_workload_from_the_command_line_gets_the_figures_of_the_page() -> None:
    wanted = next(iter(sizing_page.EXAMPLES.values()))
    load = parse_workload([f"{name}={value}" for name, value in asdict(wanted).items()])
    assert load == wanted
    assert f"brokers: {row('brokers')[0]:.0f}" in sizing_page.answer(load).splitlines()
    assert (
        "brokers: 3"
        in sizing_page.answer(Workload(100, 100, partitions=1, replicas=3)).splitlines()
    )


def test_a_partition_that_is_too_busy_gets_its_cores_and_advice() -> None:
    load = Workload(50_000, 500, partitions=1, replicas=3, brokers=3)
    cores, brokers = sizing_page.answer(load).splitlines()
    assert cores == f"cores: {sizing_page.figure(needs(load, sizing_page.costs_of(PAGE)).cores)}"
    assert "Use more partitions" in brokers


@pytest.mark.parametrize(
    "pair",
    [
        "rate=5",
        "tls=yes",
        "partitions=0",
        "groups=-1",
        "linger_ms=nan",
        "replicas=2.5",
        "producers",
        "compressed_to=30",
        "spread=7",
    ],
)
def test_a_wrong_value_of_a_workload_is_named(pair: str) -> None:
    with pytest.raises(ClientError, match=pair.partition("=")[0]):
        parse_workload(["records_per_s=100", "record_bytes=100", pair])
