"""A table whose changes a trigger records, its writers, and a checker of its events.

The checker compares the events with the trigger's history, and uses no code of raftlog.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import psycopg

from tests.seeds import sized

if TYPE_CHECKING:
    from .captures import Event
    from .databases import Database

WRITER_COUNT = 4
WRITER_PAUSE_S = 0.05
FULL_SPEED_S = 10
SLOWDOWN_MIN = sized(ci=4, soak=1)  # Only `--soak` begins at full speed.
HOT_KEY_COUNT = 30
# The collation orders these keys differently from their bytes. No version is used twice.
TABLE = """
CREATE SEQUENCE versions;
CREATE FUNCTION name_of(n int) RETURNS text IMMUTABLE
    RETURN (ARRAY['a', 'B', 'ä', 'Z', '_', 'é', '😀'])[mod(n, 7) + 1] || n;
CREATE TABLE items (
    name text COLLATE "und-x-icu" PRIMARY KEY, version bigint DEFAULT nextval('versions'), body text
);
ALTER TABLE items ALTER body SET STORAGE EXTERNAL;
INSERT INTO items
    SELECT name_of(n), 0, repeat(md5(n::text), CASE WHEN n < 30 THEN 100 ELSE 1 END)
    FROM generate_series(0, {row_count} - 1) AS n;
CREATE TABLE first_rows AS SELECT name FROM items;
"""
# Locks keep the changes of one key apart, so their places are in the order of their commits.
HISTORY = """
CREATE TABLE history (place bigserial, op text, name text, version bigint);
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'TRUNCATE' THEN
        INSERT INTO history (op) VALUES ('t');
    ELSIF OLD.name = NEW.name THEN
        INSERT INTO history (op, name, version) VALUES ('u', NEW.name, NEW.version);
    ELSE
        INSERT INTO history (op, name) SELECT 'd', OLD.name WHERE TG_OP <> 'INSERT';
        INSERT INTO history (op, name, version)
            SELECT 'c', NEW.name, NEW.version WHERE TG_OP <> 'DELETE';
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER changes AFTER INSERT OR UPDATE OR DELETE ON items
    FOR EACH ROW EXECUTE FUNCTION note();
CREATE TRIGGER truncations AFTER TRUNCATE ON items EXECUTE FUNCTION note();
"""
UPSERT = """
INSERT INTO items (name, body) SELECT name_of(n), {body} FROM generate_series({first}, {last}) AS n
ON CONFLICT (name) DO UPDATE SET version = excluded.version, body = excluded.body
"""
LARGE_VALUE = "repeat(md5(random()::text), 100)"


class Change(NamedTuple):
    truncation_count: int  # How often the table was truncated before.
    op: str
    version: int | None


def create_items(database: Database, row_count: int) -> None:
    database.run(TABLE.format(row_count=row_count), HISTORY)


def large_transaction(row_count: int, mark: str) -> str:
    return UPSERT.format(body=f"'{mark}'", first=HOT_KEY_COUNT, last=HOT_KEY_COUNT + row_count - 1)


def random_transaction(rng: Random, key_count: int) -> str:
    number, other = (rng.randrange(rng.choice((HOT_KEY_COUNT, key_count))) for _ in range(2))
    where = f"WHERE name = name_of({number})"
    update = "UPDATE items SET version = nextval('versions')"
    statements = {
        f"{update} {where}": 30,  # This leaves a large value unchanged.
        UPSERT.format(body=LARGE_VALUE, first=number, last=number): 20,
        UPSERT.format(body="NULL", first=number, last=number + 100): 1,
        f"DELETE FROM items {where}": 10,
        # An unchanged large value can't follow its row to a new key.
        f"{update}, name = name_of({other}), body = {LARGE_VALUE} {where}": 15,
    }
    chosen = rng.choices(list(statements), list(statements.values()), k=rng.randint(1, 3))
    return "; ".join(("BEGIN", *chosen, "ROLLBACK" if rng.random() < 0.2 else "COMMIT"))


@contextmanager
def writing(database: Database, *, key_count: int, seed: int) -> Iterator[None]:
    """Change the table from several connections, also across crashes of the database."""
    is_done = threading.Event()
    began_s = time.monotonic()

    def pause_s() -> float:
        """On a busy machine, a capture catches up only if the writers slow down."""
        slowdown = ((time.monotonic() - began_s) / FULL_SPEED_S) ** 2
        return WRITER_PAUSE_S * max(SLOWDOWN_MIN, slowdown)

    def write(rng: Random) -> None:
        while not is_done.wait(WRITER_PAUSE_S):
            with suppress(psycopg.OperationalError), database.server.connect(database.name) as own:
                while not is_done.wait(pause_s()):
                    try:
                        own.execute(random_transaction(rng, key_count))
                    except psycopg.errors.UniqueViolation:
                        own.execute("ROLLBACK")

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(write, Random(f"{seed} {each}")) for each in range(WRITER_COUNT)]
        try:
            yield
        finally:
            is_done.set()
        for writer in writers:
            writer.result()


def problems_of(database: Database, events: list[Event]) -> list[str]:
    """Compare the events with the history. The writers must have begun after the first event."""
    expected: defaultdict[str, list[Change]] = defaultdict(list)
    truncation_count = 0
    for op, name, version in database.run("SELECT op, name, version FROM history ORDER BY place"):
        if op == "t":
            truncation_count += 1
        else:
            expected[name].append(Change(truncation_count, op, version))

    found: defaultdict[str, list[Change]] = defaultdict(list)
    truncations: Counter[int] = Counter()
    partitions: defaultdict[str, set[int]] = defaultdict(set)
    for event in events:
        if event.op == "t":
            truncations[event.partition] += 1
            continue
        version = event.after["version"] if event.op in "rcu" else None
        found[event.key["name"]].append(Change(truncations[event.partition], event.op, version))
        partitions[event.key["name"]].add(event.partition)

    problems = [
        f"partition {partition} has {truncations[partition]} of {truncation_count} truncations"
        for partition in {event.partition for event in events}
        if truncations[partition] != truncation_count
    ]
    problems += [f"{name} is in several partitions" for name in found if len(partitions[name]) > 1]
    first_names = {name for (name,) in database.run("SELECT name FROM first_rows")}
    for name in {*first_names, *expected, *found}:
        if problem := _problem_of_key(expected[name], found[name], was_there=name in first_names):
            problems.append(f"{name}: {problem}: expected {expected[name]}, found {found[name]}")
    return problems


def _problem_of_key(expected: list[Change], found: list[Change], *, was_there: bool) -> str | None:
    if [each for each in found if each.op in "cud"] != expected:
        return "changes are missing, repeated or out of order"
    ops = "".join(each.op for each in found)
    if not ops.count("d") == ops.count("d-") == ops.count("-"):
        return "deletes and tombstones are not in pairs"
    if ops.count("r") > 1:
        return "the snapshot has repeated the row"
    if was_there and "r" not in ops and "d" not in ops:
        return "the snapshot has missed the row"
    version = 0 if was_there else None
    for change in found:
        if change.op == "r" and change.version != version:
            return "the snapshot's row is not current at its place"
        version = change.version
    return None
