"""A service with a real bug, and the simulation that finds it.

The service writes an invoice for each order. It worked in all tests, and for months in production.
Then a customer said that an order never got an invoice.

    python -m raftlog.testing.simulation.example           runs it until it fails, and shows why
    python -m raftlog.testing.simulation.example --fixed   runs it without the bug

In a test this is one line:

    def test_each_order_gets_an_invoice():
        simulate(lambda run: billing(run.bootstrap_servers, run.effects), {"orders": ORDERS})
"""

from __future__ import annotations

import argparse
import sys
from typing import Any, Final

from aiokafka import AIOKafkaConsumer

from raftlog.testing.simulation.simulate import SimulationFailed, simulate

ORDERS: Final = [f"order {number}" for number in range(1, 51)]


def orders(servers: str) -> AIOKafkaConsumer:
    return AIOKafkaConsumer(
        "orders",
        bootstrap_servers=servers,
        group_id="billing",
        enable_auto_commit=False,
        auto_offset_reset="earliest",
    )


async def billing(servers: str, invoices: Any) -> None:
    """The service with the bug. `invoices` is its database."""
    async with orders(servers) as consumer:
        async for record in consumer:
            await consumer.commit()  # If the service crashes now, the invoice is never written.
            await invoices.add(record.value.decode())


async def fixed_billing(servers: str, invoices: Any) -> None:
    """The same service.

    It commits the offset last, so it may get an order twice. Then its database refuses the second
    invoice.
    """
    async with orders(servers) as consumer:
        async for record in consumer:
            await invoices.add_once(record.value.decode())
            await consumer.commit()


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m raftlog.testing.simulation.example",
        description="Simulate a service with a bug.",
    )
    parser.add_argument("--fixed", action="store_true", help="run the service without the bug")
    parser.add_argument("--seed", type=int, help="run only this seed")
    arguments = parser.parse_args()
    service = fixed_billing if arguments.fixed else billing
    try:
        passed = simulate(
            lambda run: service(run.bootstrap_servers, run.effects),
            {"orders": ORDERS},
            seed=arguments.seed,
        )
    except SimulationFailed as failure:
        sys.exit(str(failure))
    print(
        f"{passed.runs} runs passed. They took {passed.hours * 60:.0f} minutes of "
        "the virtual clock."
    )


if __name__ == "__main__":
    main()
