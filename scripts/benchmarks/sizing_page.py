"""The generated parts of `raftlog docs sizing`.

`scripts/bench sizing` writes the measured ones. The examples follow from the page's costs.
"""

from __future__ import annotations

import inspect
import math
import re
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from manual.markdown import between, code, joined, table

from benchmarks.sizing_formula import (
    BROKERS_MAX,
    BUSY_MAX,
    Costs,
    Measured,
    Workload,
    counts,
    errors,
    needs,
    with_enough_brokers,
)
from raftlog.base.text.display import counted

DOCS: Final = Path(__file__).resolve().parents[2] / "raftlog" / "docs"
PAGE: Final = DOCS / "operating/sizing.md"
ERROR_MAX: Final = 0.25
RATE_SHARE_MIN: Final = 0.95
FOREIGN_CORES_MAX: Final = 0.2
DAY_S: Final = 86_400

# These are the assumptions of the examples.
PEAK: Final = 2  # As a multiple of the day's average.
RETENTION_DAYS: Final = 3
MACHINE_CORES: Final = 16
MACHINE_BROKERS: Final = 14
MACHINE_GBIT_PER_S: Final = 25
MACHINE_DISK_TB: Final = 30
MACHINE_DISK_GB_PER_S: Final = 2
EVENTS: Final = Workload(0, 1000, replicas=3, groups=2, tls=True)
BILLION: Final = replace(
    EVENTS, records_per_s=PEAK * 1e9 / DAY_S, producers=20, partitions=120, members=10
)
TRILLION: Final = replace(
    EVENTS,
    records_per_s=PEAK * 1e12 / DAY_S,
    producers=2000,
    partitions=20_000,
    members=2000,
    compressed_to=0.3,
)
EXAMPLES: Final = {
    "10⁹, large batches": replace(BILLION, linger_ms=100, spread=1, compressed_to=0.3),
    "10⁹, single records": BILLION,
    "10¹², large batches": replace(TRILLION, linger_ms=100, spread=1),
}


def figure(value: float) -> str:
    """Return a number with three digits."""
    return f"{float(f'{value:.3g}'):,f}".rstrip("0").rstrip(".")


def described(load: Workload) -> str:
    words = [
        f"{figure(load.records_per_s)} records/s of {load.record_bytes:,} bytes",
        f"`linger.ms={load.linger_ms}`" if load.linger_ms else "unbatched",
        *[f"`batch.size={load.batch_bytes}`"] * (load.batch_bytes != Workload.batch_bytes),
        *[f"{load.batches_per_request} batches a request"] * (load.batches_per_request > 1),
        *[f"zstd to {100 * load.compressed_to:.0f} %"] * (load.compressed_to < 1),
        *(
            counted(getattr(load, f"{name}s"), name)
            for name in ("producer", "partition", "replica", "broker")
        ),
        *[f"{counted(load.groups, 'group')} of {load.members}"] * bool(load.groups),
        *[f"commits every {figure(load.commit_interval_ms)} ms"]
        * (load.commit_interval_ms != Workload.commit_interval_ms),
        *(name for name in ("tls", "compacted", "recompressed") if getattr(load, name)),
    ]
    return ", ".join(words)


def formula() -> str:
    return joined(
        [
            code(
                "python",
                (
                    f"from dataclasses import dataclass\n\n\n{inspect.getsource(Workload)}\n\n"
                    f"{inspect.getsource(counts)}"
                ).rstrip(),
            )
        ]
    )


def disturbance(measured: Collection[Measured]) -> str:
    """Return a warning if the machine was not quiet."""
    cores = statistics.mean(found.foreign_cores for found in measured)
    return (
        f"**These figures are provisional:** other programs used {cores:.1f} cores meanwhile."
        if cores > FOREIGN_CORES_MAX
        else ""
    )


def cost_table(costs: Costs, measured: Collection[Measured]) -> str:
    rows = [
        (name, figure(cost), figure(costs.network_bytes.get(name, 0)))
        for name, cost in costs.cpu_us.items()
    ]
    misfits = [100 * abs(errors(load, costs, used)[0]) for load, used, _ in measured]
    quality = (
        f"median error of {statistics.median(misfits):.0f} %, and {max(misfits):.0f} % at most"
    )
    note = (
        f"`turn_s` is {costs.turn_s:.5f}.\n"
        f"These costs give the cores of the {len(misfits)} workloads of the fit\nwith a {quality}."
    )
    return joined(
        [table(("unit", "CPU time, µs", "network, bytes"), rows), note, disturbance(measured)]
    )


def costs_of(page: str) -> Costs:
    """Read the result of `cost_table` from the page."""
    part = page.partition("<!-- costs -->")[2].partition("<!-- /costs -->")[0]
    rows = re.findall(r"^\| (.+) \| ([\d.]+) \| ([\d.]+) \|$", part.replace(",", ""), re.MULTILINE)
    turn_s = float(re.findall(r"`turn_s` is (\d+\.\d+)", part)[0])
    return Costs(
        turn_s,
        {name: float(cpu) for name, cpu, _ in rows},
        {name: float(size) for name, _, size in rows},
    )


def predictions(costs: Costs, measured: Mapping[Workload, Sequence[Measured]]) -> str:
    """Return the table of the predictions, each beside the sample with the median cores.

    They use the wanted rate, as a user would.
    """
    rows = []
    hits = 0
    for load, samples in measured.items():
        ordered = sorted(samples, key=lambda found: found.used.cores)
        reached, used, _ = ordered[len(ordered) // 2]
        share = reached.records_per_s / load.records_per_s
        cells = [
            described(load)
            + (
                f". Not a valid test: the producers reached only {100 * share:.0f} % of this rate."
                if share < RATE_SHARE_MIN
                else ""
            )
        ]
        for ours, real, error, unit in zip(
            needs(load, costs), used, errors(load, costs, used), (1, 1e6, 1e6), strict=True
        ):
            cells.append(
                f"{figure(ours / unit)} / {figure(real / unit)} ({round(100 * error):+} %)"
            )
            hits += abs(error) <= ERROR_MAX
        rows.append(
            [*cells, f"{figure(ordered[0].used.cores)} to {figure(ordered[-1].used.cores)}"]
        )
    verdict = f"{hits} of these {3 * len(rows)} predictions are within {100 * ERROR_MAX:.0f} %."
    warning = disturbance([found for samples in measured.values() for found in samples])
    return joined(
        [
            table(
                ("workload", "cores", "network, MB/s", "disk, MB/s", "cores of all samples"), rows
            ),
            verdict,
            warning,
        ]
    )


def example(wanted: Workload, costs: Costs) -> dict[str, str]:
    """Return one column of the examples."""
    load = with_enough_brokers(wanted, costs)
    if load is None:
        most = replace(
            wanted,
            brokers=max(wanted.brokers, wanted.replicas, min(wanted.partitions, BROKERS_MAX)),
        )
        advice = "Use more partitions, or larger batches"
        return {
            "cores": figure(needs(most, costs).cores),
            "brokers": f"{most.brokers:,} are too few, and more would lead no partition. {advice}",
        }
    units = counts(load, costs.turn_s)
    used = needs(load, costs)
    sent_gbit = (used.network_bytes - 1000 * units["produced kB"]) * 8 / 1e9
    stored_tb = used.disk_bytes / PEAK * DAY_S * RETENTION_DAYS / 1e12
    machines = {
        "replicas": load.replicas,
        "cores": math.ceil(load.brokers / MACHINE_BROKERS),
        "network": math.ceil(sent_gbit / (BUSY_MAX * MACHINE_GBIT_PER_S)),
        "disk speed": math.ceil(used.disk_bytes / 1e9 / (BUSY_MAX * MACHINE_DISK_GB_PER_S)),
        "disk space": math.ceil(stored_tb / (BUSY_MAX * MACHINE_DISK_TB)),
    }
    limit = max(machines, key=machines.__getitem__)
    if machines[limit] > load.brokers:  # Each machine runs at least one broker.
        return example(replace(wanted, brokers=machines[limit]), costs)
    links = load.groups * min(load.partitions, load.members * load.brokers)
    links += 2 * min(load.partitions * (load.replicas - 1), load.brokers * (load.brokers - 1))
    return {
        "records/s at the peak": figure(load.records_per_s),
        "producers; `spread`": f"{load.producers:,}; {load.spread or 'all'}",
        "`linger_ms`; `compressed_to`": f"{load.linger_ms}; {load.compressed_to}",
        "partitions; members of a group": f"{load.partitions:,}; {load.members:,}",
        "records in a batch": figure(load.records_per_s / units["produced batch"]),
        "cores": figure(used.cores),
        "brokers": f"{load.brokers:,}",
        "sent by all brokers, Gbit/s": figure(sent_gbit),
        "written to all disks, MB/s": figure(used.disk_bytes / 1e6),
        "stored, TB": figure(stored_tb),
        "replicas on a broker": f"{math.ceil(load.partitions * load.replicas / load.brokers):,}",
        "connections of a broker": f"{math.ceil(load.producers + links / load.brokers):,}",
        **{
            f"machines for {name}": f"{count:,}"
            for name, count in machines.items()
            if name != "replicas"
        },
        "machines, and what decides": f"{machines[limit]:,}: {limit}",
    }


def examples(costs: Costs) -> str:
    assumed = (
        f"Events have {EVENTS.record_bytes:,} bytes and {EVENTS.replicas} replicas, "
        f"and are kept for {RETENTION_DAYS} days. {EVENTS.groups} groups read them.\n"
        f"All connections use TLS. The peak is {PEAK} times the day's average.\n"
        f"A machine has {MACHINE_CORES} cores for {MACHINE_BROKERS} brokers, "
        f"{MACHINE_GBIT_PER_S} Gbit/s, "
        f"and {MACHINE_DISK_TB} TB of disks that write {MACHINE_DISK_GB_PER_S} GB/s."
    )
    columns = [example(load, costs) for load in EXAMPLES.values()]
    rows = [(name, *(column.get(name, "") for column in columns)) for name in max(columns, key=len)]
    return joined([assumed, table(("events a day", *EXAMPLES), rows)])


def answer(load: Workload) -> str:
    """Return the prediction for a reader's workload.

    It uses the page's costs and the assumptions of the examples.
    """
    rows = example(load, costs_of(PAGE.read_text(encoding="utf-8")))
    return "\n".join(f"{name.replace('`', '')}: {value}" for name, value in rows.items())


def current_examples() -> str:
    return examples(costs_of(PAGE.read_text(encoding="utf-8")))


def write(parts: Mapping[str, str]) -> None:
    for marker, content in parts.items():
        text = between(PAGE.read_text(encoding="utf-8"), marker, content)
        PAGE.write_text(text, encoding="utf-8")
