"""Programs run with a simulated cluster, and crash at the worst moments."""

from __future__ import annotations

import asyncio
import importlib
import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import faststream_service
import pytest
from aiokafka import AIOKafkaProducer

from raftlog.testing import (
    AsyncCluster,
    Run,
    SimulationFailed,
    Unsupported,
    exactly_once,
    in_order,
    simulate,
)
from raftlog.testing.simulation.example import ORDERS, billing, fixed_billing, orders

KEYED = [(f"customer {number % 5}", order) for number, order in enumerate(ORDERS)]
FEW_RUNS = range(2)
MANY_RUNS = range(2, 300)


def failure_of(program: Callable[[Run], Any], **options: Any) -> SimulationFailed:
    with pytest.raises(SimulationFailed) as failure:
        simulate(program, {"orders": ORDERS}, **options)
    return failure.value


def run_example(run: Run) -> Any:
    return billing(run.bootstrap_servers, run.effects)


def test_an_ordinary_test_misses_the_bug_of_the_example() -> None:
    class Invoices(list[str]):
        all_written = asyncio.Event()

        async def add(self, order: str) -> None:
            self.append(order)
            if len(self) == len(ORDERS):
                self.all_written.set()

    async def main() -> None:
        invoices = Invoices()
        async with (
            AsyncCluster(nodes=1) as cluster,
            AIOKafkaProducer(bootstrap_servers=cluster.bootstrap_servers) as producer,
        ):
            for order in ORDERS:
                await producer.send("orders", order.encode())
            service = asyncio.create_task(billing(cluster.bootstrap_servers, invoices))
            async with asyncio.timeout(60):
                await invoices.all_written.wait()
            service.cancel()
        assert sorted(invoices) == sorted(ORDERS)

    asyncio.run(main())


@pytest.mark.long
def test_the_simulation_finds_it_and_shows_the_crash_that_leads_to_it() -> None:
    # These are the default seeds. Seed 7 is first, because it has few faults to reduce.
    failure = failure_of(run_example, seeds=(7, *range(10)))
    lines = str(failure).splitlines()
    assert lines[0].startswith("at_least_once: 'order ")
    assert lines[0].endswith("was never handled")
    assert "The faults that lead to this: program crashes" in lines
    crash = next(
        number for number, line in enumerate(lines) if line.endswith("the program crashes")
    )
    # It crashes between the commit and the invoice.
    assert "the program commits orders-" in lines[crash - 1]
    assert lines[-1] == f"To repeat this run: simulate(..., seed={failure.seed})"

    # The seed gives the same run in another process, even if its sets have another order.
    again = subprocess.run(
        [sys.executable, "-m", "raftlog.testing.simulation.example", "--seed", str(failure.seed)],
        env={**os.environ, "PYTHONHASHSEED": "7"},
        capture_output=True,
        text=True,
        timeout=300,
    )
    assert again.stderr.splitlines() == lines


@pytest.mark.parametrize(
    "seeds",
    [
        FEW_RUNS,
        pytest.param(MANY_RUNS, marks=pytest.mark.soak),
    ],
    ids=["few-runs", "many-runs"],
)
def test_the_fixed_example_passes(seeds: range) -> None:
    passed = simulate(
        lambda run: fixed_billing(run.bootstrap_servers, run.effects),
        {"orders": KEYED},
        checks=[exactly_once, in_order],
        seeds=seeds,
    )
    assert passed.runs == len(seeds)
    assert passed.effects == len(ORDERS) * len(seeds)


@pytest.mark.long
def test_a_service_with_faststream() -> None:
    async def service(run: Run) -> None:
        importlib.reload(faststream_service)  # After a crash, nothing is left of the broker.
        faststream_service.database = run.effects
        faststream_service.counted = run.state.setdefault("counted", [])
        await faststream_service.app.run()

    def each_order_is_counted(run: Run) -> None:
        assert set(run.state["counted"]) >= {event.value["id"] for event in run.events}

    events = {"orders": [{"id": number} for number in range(30)]}
    simulate(service, events, effect_of=lambda order: order["id"], seeds=range(2))
    simulate(
        service,
        events,
        effect_of=lambda order: {"order": order["id"]},
        output="invoices",
        checks=[each_order_is_counted],
        seed=2,
    )


@pytest.mark.long
def test_a_crash_after_the_effect_repeats_it() -> None:
    async def without_a_unique_key(run: Run) -> None:
        async with orders("localhost:9092") as consumer:
            async for record in consumer:
                await run.effects.add(record.value.decode())
                await consumer.commit()

    simulate(without_a_unique_key, {"orders": ORDERS}, seed=0)
    assert "has 1 effects too many" in str(
        failure_of(without_a_unique_key, checks=[exactly_once], instances=2)
    )


async def sleeps(run: Run) -> None:
    time.sleep(1)  # noqa: ASYNC251 - this is the mistake


async def starts_a_thread(run: Run) -> None:
    threading.Thread(target=print).start()


async def connects(run: Run) -> None:
    try:
        socket.create_connection(("localhost", 5432))
    except Exception:
        await asyncio.sleep(1000)  # The program hides the error.


async def polls_with_librdkafka(run: Run) -> None:
    from confluent_kafka import Consumer

    Consumer({"group.id": "billing"}).poll()


def is_not_async(run: Run) -> None: ...


@pytest.mark.parametrize(
    ("program", "advice"),
    [
        (sleeps, "asyncio.sleep"),
        (starts_a_thread, "asyncio.to_thread"),
        (connects, "asyncio client"),
        (polls_with_librdkafka, "use aiokafka"),
        (is_not_async, "async def"),
    ],
)
def test_a_program_that_can_not_be_simulated_gets_a_clear_error(program: Any, advice: str) -> None:
    with pytest.raises(Unsupported, match=advice):
        simulate(program)


def test_a_program_that_fails_without_faults_raises_its_own_error() -> None:
    async def typo(run: Run) -> None:
        run.efects  # type: ignore[attr-defined]  # noqa: B018

    with pytest.raises(AttributeError, match="efects"):
        simulate(typo)


def test_minutes_pass_at_once_and_the_real_clock_and_random_numbers_come_back() -> None:
    async def waits(run: Run) -> None:
        server = await asyncio.start_server(lambda _, writer: writer.write(b"healthy\n"), port=8080)
        reader, _ = await asyncio.open_connection("localhost", 8080)
        assert await reader.readline() == b"healthy\n"
        begin = datetime.now(UTC).timestamp(), time.time(), time.monotonic()
        await asyncio.sleep(300)
        end = datetime.now(UTC).timestamp(), time.time(), time.monotonic()
        run.state["passed_s"] = [
            round(after - before) for before, after in zip(begin, end, strict=True)
        ]
        server.close()

    def five_minutes_passed(run: Run) -> None:
        assert run.state.get("passed_s") == [300, 300, 300]

    random.seed(1)
    expected = random.Random(1).random()
    began = datetime.now(UTC)
    began_s = time.monotonic()
    simulate(waits, checks=[five_minutes_passed], seed=0)
    assert random.random() == expected
    assert 0 <= time.monotonic() - began_s < 300
    assert 0 <= (datetime.now(UTC) - began).total_seconds() < 300
