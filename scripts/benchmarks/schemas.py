"""Measure the CPU time and memory for a schema of a usual size, and for one ten times as large.

Each figure is one registration without a cache, in a new process: the new version and all earlier
ones are parsed, and compared with BACKWARD_TRANSITIVE. Memory is the growth of the peak resident
size.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import resource
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

from raftlog.clients.registry.formats import parse
from raftlog.clients.registry.formats.compatibility import Level, problems

Versions = tuple[list[str], dict[str, str]]  # The texts, the oldest first, and their references.

USUAL = {"fields": 1000, "enum values": 1000, "versions": 100, "references": 100, "nesting": 9}
PROTOBUF_NESTING = 4
FIELDS_PER_LEVEL = 20


def avro(what: str, size: int) -> Versions:
    def record(name: str, kinds: list[Any], count: int) -> dict[str, Any]:
        fields = [{"name": f"t{index}", "type": kind} for index, kind in enumerate(kinds)]
        fields += [
            {"name": f"f{index}", "type": ["null", "string"], "default": None}
            for index in range(count)
        ]
        return {"type": "record", "name": name, "fields": fields}

    def version(more: int) -> Any:
        if what == "enum values":
            return {
                "type": "enum",
                "name": "E",
                "symbols": [f"V{index}" for index in range(size + more)],
            }
        inner: list[Any] = list(references)
        for level in range(size if what == "nesting" else 0):
            inner = [record(f"N{level}", inner, FIELDS_PER_LEVEL)]
        return record("Top", inner, (size if what == "fields" else FIELDS_PER_LEVEL) + more)

    references = {
        f"R{index}": json.dumps(record(f"R{index}", [], 10))
        for index in range(size if what == "references" else 0)
    }
    return [json.dumps(version(more)) for more in additions(what, size)], references


def json_schema(what: str, size: int) -> Versions:
    def closed(inner: list[Any], count: int) -> dict[str, Any]:
        properties = {f"t{index}": one for index, one in enumerate(inner)} | {
            f"f{index}": {"type": "string", "maxLength": 9} for index in range(count)
        }
        return {"type": "object", "properties": properties, "additionalProperties": False}

    def version(more: int) -> Any:
        if what == "enum values":
            return {"type": "string", "enum": [f"V{index}" for index in range(size + more)]}
        inner: list[Any] = [{"$ref": name} for name in references]
        for _ in range(size if what == "nesting" else 0):
            inner = [closed(inner, FIELDS_PER_LEVEL)]
        return closed(inner, (size if what == "fields" else FIELDS_PER_LEVEL) + more)

    references = {
        f"r{index}.json": json.dumps(closed([], 10))
        for index in range(size if what == "references" else 0)
    }
    return [json.dumps(version(more)) for more in additions(what, size)], references


def protobuf(what: str, size: int) -> Versions:
    def message(name: str, inner: str, count: int) -> str:
        return (
            f"message {name} {{ {inner} "
            f"{' '.join(f'string f{index} = {20_000 + index};' for index in range(count))} }}"
        )

    def version(more: int) -> str:
        if what == "enum values":
            return (
                f'syntax = "proto3"; enum E {{ '
                f"{' '.join(f'V{index} = {index};' for index in range(size + more))} }}"
            )
        inner = " ".join(f"R{index} t{index} = {index + 1};" for index in range(len(references)))
        for level in range(size - 1 if what == "nesting" else 0):
            inner = f"N{level} t = 1; {message(f'N{level}', inner, FIELDS_PER_LEVEL)}"
        imports = " ".join(f'import "{name}";' for name in references)
        return (
            f'syntax = "proto3"; {imports} '
            f"{message('Top', inner, (size if what == 'fields' else FIELDS_PER_LEVEL) + more)}"
        )

    references = {
        f"r{index}.proto": f'syntax = "proto3"; {message(f"R{index}", "", 10)}'
        for index in range(size if what == "references" else 0)
    }
    return [version(more) for more in additions(what, size)], references


def additions(what: str, size: int) -> list[int]:
    """Return how many fields or values each version adds.

    Old versions have the same size, so that only their number grows.
    """
    return [0] * (size if what == "versions" else 1) + [1]


MAKERS: dict[str, Callable[[str, int], Versions]] = {
    "AVRO": avro,
    "JSON": json_schema,
    "PROTOBUF": protobuf,
}


def register(kind: str, versions: Versions) -> None:
    (*older, new), references = versions
    parsed = parse(kind, new, references)
    parsed.fingerprint()
    earlier = [
        (number, partial(parse, kind, text, references, is_new=False))
        for number, text in enumerate(older, 1)
    ]
    found = problems(Level.BACKWARD_TRANSITIVE, parsed, earlier)
    assert not found, found


def measure(kind: str, what: str, size: int) -> dict[str, float]:
    register(kind, MAKERS[kind]("fields", 1))  # Imports the modules.
    versions = MAKERS[kind](what, size)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    start_s = time.process_time()
    register(kind, versions)
    cpu_s = time.process_time() - start_s
    grown = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - peak
    return {
        "size": size,
        "cpu_ms": round(cpu_s * 1000),
        "memory_mib": round(grown / (2**20 if sys.platform == "darwin" else 2**10), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/bench schemas", description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object a line")
    arguments = parser.parse_args()
    with multiprocessing.Pool(1, maxtasksperchild=1) as pool:
        for kind in MAKERS:
            for what, size in USUAL.items():
                size = PROTOBUF_NESTING if (kind, what) == ("PROTOBUF", "nesting") else size
                usual, large = (
                    pool.apply(measure, (kind, what, size * factor)) for factor in (1, 10)
                )
                figures = "".join(
                    f"{one['size']:>10,}{one['cpu_ms']:>6,} ms{one['memory_mib']:>6} MiB"
                    for one in (usual, large)
                )
                print(
                    json.dumps({"format": kind, "grows": what, "usual": usual, "ten_times": large})
                    if arguments.json
                    else f"{kind:9}{what:12}{figures}"
                )


if __name__ == "__main__":
    main()
