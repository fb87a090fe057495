"""Fit the costs of the sizing formula, and test it on other workloads: `scripts/bench sizing`.

sizing_formula.py has the formula, sizing_load.py measures a workload, sizing_fit.py fits, and
sizing_page.py makes the tables of the manual.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final, get_type_hints

from benchmarks import sizing_page
from benchmarks.sizing_fit import fit
from benchmarks.sizing_formula import Measured, Workload
from benchmarks.sizing_load import SizingCluster, compressed_share, measure
from raftlog.clients.connection.errors import ClientError

SAMPLE_S: Final = 2.5
# The samples of each predicted workload. One long sample is worse, because a virtual machine's
# speed changes for many seconds.
ROUNDS: Final = 3
VALUE_MAX: Final = 1_000_000_000

SMALL: Final = Workload(2500, 100)
LARGE: Final = Workload(10_000, 8000, linger_ms=20, producers=1)
MANY: Final = Workload(100_000, 100, linger_ms=20, producers=1)
HUGE: Final = Workload(8000, 8000, linger_ms=100, producers=1, batch_bytes=900_000)
JOINT: Final = Workload(6000, 100, batches_per_request=12, partitions=12)
# All three brokers are measured, because each has a replica of the offsets.
FEW_OFFSETS: Final = Workload(30, 100, partitions=3, brokers=3, groups=4)
MANY_OFFSETS: Final = replace(FEW_OFFSETS, partitions=60)
THREE: Final = Workload(200, 100, replicas=3, brokers=3)

FITTED: Final = (
    # Producing. Each workload with an extra follows its twin, so that the machine has little time
    # to change between them.
    Workload(500, 100),
    SMALL,
    replace(SMALL, tls=True),
    Workload(8000, 100, producers=6),
    JOINT,
    LARGE,
    replace(LARGE, tls=True),
    MANY,
    replace(MANY, compacted=True),
    Workload(150_000, 10, linger_ms=100, producers=1),
    replace(LARGE, records_per_s=3000),
    replace(LARGE, records_per_s=3000, recompressed=True),
    HUGE,
    Workload(60_000, 1000, linger_ms=50, producers=1, compressed_to=compressed_share(1000)),
    # Consuming.
    replace(HUGE, groups=4),
    Workload(400, 100, groups=1),
    Workload(4000, 100, producers=3, groups=1),
    Workload(600, 100, partitions=48, groups=1),
    Workload(1000, 100, groups=4, members=2),
    replace(JOINT, groups=2),
    Workload(50, 100, groups=1),
    Workload(10_000, 1000, linger_ms=40, producers=1, groups=1),
    # Committing offsets.
    FEW_OFFSETS,
    replace(FEW_OFFSETS, commit_interval_ms=40),
    MANY_OFFSETS,
    replace(MANY_OFFSETS, commit_interval_ms=40),
    # Replicating.
    replace(THREE, records_per_s=10),
    THREE,
    replace(THREE, records_per_s=800),
    replace(THREE, records_per_s=4000, producers=3),
    replace(JOINT, partitions=36, replicas=3, brokers=3),
    replace(HUGE, replicas=3, brokers=3),
    # All three.
    replace(THREE, records_per_s=600, groups=2),
    Workload(5000, 1000, linger_ms=50, producers=1, replicas=3, brokers=3, groups=1),
    Workload(3000, 400, linger_ms=10, partitions=9, replicas=2, brokers=3, groups=1, members=3),
)


def predicted() -> tuple[Workload, ...]:
    """Return the workloads that test the formula.

    A new formula or a new set of fitted workloads needs three new ones.
    """
    return (
        # These were chosen before their first measurement.
        Workload(
            30_000, 1500, linger_ms=80, compressed_to=compressed_share(1500), partitions=3, groups=1
        ),
        Workload(4000, 3000, linger_ms=20, partitions=6, replicas=3, brokers=3, groups=1),
        Workload(2000, 500, linger_ms=10, producers=3, partitions=12, groups=3, tls=True),
        # The results of these were known when the formula and the fitted workloads were chosen.
        Workload(1500, 200, producers=4, replicas=3, brokers=3, groups=1),
        Workload(
            10_000,
            1000,
            linger_ms=25,
            producers=1,
            partitions=12,
            replicas=3,
            brokers=3,
            groups=3,
            members=2,
        ),
        Workload(
            100_000,
            500,
            linger_ms=100,
            batch_bytes=256_000,
            compressed_to=compressed_share(500),
            producers=1,
            partitions=4,
            groups=1,
        ),
    )


def sample(cluster: SizingCluster, load: Workload) -> Measured:
    """Measure a workload once, and print a line about it."""
    found = measure(cluster, load, seconds=SAMPLE_S)
    share = found.load.records_per_s / load.records_per_s
    line = (
        f"{found.used.cores:6.4f} cores at {share:4.0%} of the rate, "
        f"other programs {found.foreign_cores:4.2f}: {sizing_page.described(load)}"
    )
    print(line, file=sys.stderr, flush=True)
    return found


def measure_all(
    cluster: SizingCluster,
) -> tuple[dict[Workload, Measured], dict[Workload, list[Measured]]]:
    """Return a sample of each fitted workload, and several of each predicted one.

    They alternate, so that both meet the same machine.
    """
    fitted: dict[Workload, Measured] = {}
    tests: dict[Workload, list[Measured]] = {load: [] for load in predicted()}
    for number in range(ROUNDS):
        for load in FITTED[number * len(FITTED) // ROUNDS : (number + 1) * len(FITTED) // ROUNDS]:
            fitted[load] = sample(cluster, load)
        for load, samples in tests.items():
            samples.append(sample(cluster, load))
    return fitted, tests


def parse_workload(pairs: Sequence[str]) -> Workload:
    """Return the workload that `NAME=VALUE` pairs describe. Raises ClientError."""
    kinds = get_type_hints(Workload)
    values: dict[str, Any] = {}
    for pair in pairs:
        name, _, text = pair.partition("=")
        if name not in kinds:
            raise ClientError(f"{name!r} is not one of {', '.join(kinds)}")
        try:
            values[name] = (
                {"true": True, "false": False}[text.lower()]
                if kinds[name] is bool
                else kinds[name](text)
            )
        except KeyError, ValueError:
            wanted = {bool: "true or false", int: "a whole number", float: "a number"}[kinds[name]]
            raise ClientError(f"{name} must be {wanted}, not {text!r}") from None
        may_be_zero = getattr(Workload, name, None) == 0
        if not (0 < values[name] <= VALUE_MAX or (may_be_zero and values[name] == 0)):
            raise ClientError(
                f"{name} must be {'0 or more' if may_be_zero else 'above 0'}, "
                f"and at most {VALUE_MAX:,}"
            )
    if not {"records_per_s", "record_bytes"} <= values.keys():
        raise ClientError("a workload needs records_per_s and record_bytes")
    load = Workload(**values)
    if load.compressed_to > 1:
        raise ClientError("compressed_to is a share, and at most 1: 30 % is 0.3")
    if load.spread > load.partitions:
        raise ClientError(f"spread is a number of partitions, and at most {load.partitions:,}")
    return load


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="scripts/bench sizing",
        description="Fit and test the formula of `raftlog docs sizing`.",
    )
    parser.add_argument(
        "--write", action="store_true", help="also write the tables into the manual"
    )
    parser.add_argument(
        "--for",
        dest="wanted",
        nargs="+",
        metavar="NAME=VALUE",
        help="measure nothing, and work the formula out for this workload",
    )
    options = parser.parse_args()
    if options.wanted:
        print(sizing_page.answer(parse_workload(options.wanted)))
        return 0
    if shutil.which("ss") is None:
        parser.error(
            "this benchmark needs Linux and `ss` of iproute2, which counts the bytes of connections"
        )
    with SizingCluster() as cluster:
        cluster.start()
        cluster.wait_ready()
        fitted, tests = measure_all(cluster)
    costs = fit(fitted)
    parts = {
        "costs": sizing_page.cost_table(costs, fitted.values()),
        "examples": sizing_page.examples(costs),
        "predictions": sizing_page.predictions(costs, tests),
    }
    print(*parts.values(), sep="\n")
    if options.write:
        sizing_page.write(parts)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ClientError as error:
        sys.exit(f"error: {error}")
