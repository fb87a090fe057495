"""What happens to the pipeline. No event says which step it breaks, or what a display must say.

Each is a generator: it acts from outside, yields, and then undoes what it did. If a case fails in
between, its pipeline is thrown away.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from confluent_kafka import Producer

from tests.waiting import WAIT_S, eventually

from .pipeline import AMOUNT, MARK_COUNT, TOKEN, Pipeline, usual_value

# --- breaks that stop the data ---


def killed_query(pipeline: Pipeline) -> Iterator[None]:
    yield from _killed(pipeline, "priced")


def killed_sink(pipeline: Pipeline) -> Iterator[None]:
    yield from _killed(pipeline, "lake")


def killed_worker(pipeline: Pipeline) -> Iterator[None]:
    yield from _killed(pipeline, "mail")


def _killed(pipeline: Pipeline, name: str) -> Iterator[None]:
    pipeline.kill(name)
    yield
    pipeline.start(name)


def frozen_sink(pipeline: Pipeline) -> Iterator[None]:
    with _frozen(pipeline, "lake"):
        yield


def frozen_capture(pipeline: Pipeline) -> Iterator[None]:
    with _frozen(pipeline, "shop"):
        yield


def frozen_mirror(pipeline: Pipeline) -> Iterator[None]:
    with _frozen(pipeline, "uplink"):
        yield


def frozen_input(pipeline: Pipeline) -> Iterator[None]:
    with _frozen(pipeline, "web"):
        yield


@contextmanager
def _frozen(pipeline: Pipeline, name: str) -> Iterator[None]:
    process = pipeline.process_of(name)
    process.suspend()
    yield
    process.resume()


def file_for_directory(pipeline: Pipeline) -> Iterator[None]:
    """Unlike a change of permissions, this also stops root."""
    tables = pipeline.lake.parent
    with _frozen(pipeline, "lake"):  # Otherwise it could create the directory again.
        moved = tables.rename(tables.with_name("moved"))
        tables.touch()
    yield
    pipeline.stop("lake")  # A plain command may have given up.
    tables.unlink()
    moved.rename(tables)
    pipeline.start("lake")


def revoked_right(pipeline: Pipeline) -> Iterator[None]:
    pipeline.copies.run("revoke insert, update on orders from copier")
    yield
    pipeline.copies.run("grant insert, update on orders to copier")


def refused_login(pipeline: Pipeline) -> Iterator[None]:
    sessions = "from pg_stat_activity where usename = 'capturer'"
    pipeline.shop.run("alter role capturer nologin")
    eventually(
        lambda: not pipeline.shop.run(f"select pg_terminate_backend(pid) {sessions}"),
        "the sessions of the capture to end",
    )
    yield
    pipeline.shop.run("alter role capturer login")


def changed_token(pipeline: Pipeline) -> Iterator[None]:
    pipeline.token_file.write_text("another", encoding="utf-8")
    pipeline.site.run("jobs restart web")  # Otherwise the old token may still pass.
    yield
    pipeline.token_file.write_text(f"another\n{TOKEN}", encoding="utf-8")


def locked_table(pipeline: Pipeline) -> Iterator[None]:
    with pipeline.copies.server.connect("copies") as connection, connection.transaction():
        connection.execute("lock table orders in exclusive mode")  # It can still be read.
        yield


def cut_link(pipeline: Pipeline) -> Iterator[None]:
    pipeline.link.fail()
    yield
    pipeline.link.repair()


def open_transaction(pipeline: Pipeline) -> Iterator[None]:
    producer = Producer(
        {
            "bootstrap.servers": pipeline.site.servers,
            "transactional.id": "till",
            "transaction.timeout.ms": 900_000,
        }
    )
    producer.init_transactions(WAIT_S)
    producer.begin_transaction()
    producer.produce("sales", usual_value(0), partition=0)
    assert producer.flush(WAIT_S) == 0
    yield
    producer.abort_transaction(WAIT_S)


def typo_in_capture(pipeline: Pipeline) -> Iterator[None]:
    yield from _mistyped(pipeline, right="prefix =", wrong="prefx =")


def typo_in_mirror(pipeline: Pipeline) -> Iterator[None]:
    yield from _mistyped(pipeline, right="mirror =", wrong="miror =")


def _mistyped(pipeline: Pipeline, *, right: str, wrong: str) -> Iterator[None]:
    file = pipeline.directory / "jobs.toml"
    text = file.read_text(encoding="utf-8")
    file.write_text(text.replace(right, wrong), encoding="utf-8")
    pipeline.restart("jobs.toml")
    yield
    file.write_text(text, encoding="utf-8")
    pipeline.site.run(f"jobs reload {file}")


# --- breaks that spoil the data ---


def bad_json(pipeline: Pipeline) -> Iterator[None]:
    pipeline.sales_value = lambda mark: str({"id": mark, "amount": AMOUNT})
    yield
    pipeline.sales_value = usual_value
    dismiss = "jobs dismiss-bad-records priced"
    eventually(
        lambda: json.loads(pipeline.site.run(f"{dismiss} --dry-run --json"))["count"] == MARK_COUNT,
        "all bad records to be reported, because only those can be dismissed",
        timeout_s=WAIT_S / 2,
    )
    pipeline.site.run(f"{dismiss} --yes")


def renamed_field(pipeline: Pipeline) -> Iterator[None]:
    pipeline.sales_value = lambda mark: json.dumps({"id": mark, "amount_eur": AMOUNT})
    yield
    pipeline.sales_value = usual_value


# --- harmless events ---


def three_deployments(pipeline: Pipeline) -> Iterator[None]:
    for _ in range(3):
        _deploy(pipeline)
    yield


def _deploy(pipeline: Pipeline) -> None:
    for name in ("jobs.toml", "priced", "mail"):
        pipeline.restart(name)
    marks = pipeline.send()
    steps = ("job shop", "job uplink", "job web", "job priced", "group mail")
    eventually(
        lambda: all(marks <= pipeline.arrived(step) for step in steps),
        "the new processes to work",
        timeout_s=WAIT_S / 2,
    )


def one_crash(pipeline: Pipeline) -> Iterator[None]:
    pipeline.process_of("shop").kill()  # Its runner starts it again.
    yield


def quiet_topics(pipeline: Pipeline) -> Iterator[None]:
    """Nothing happens but the pause that follows each harmless event."""
    yield


def old_timestamps(pipeline: Pipeline) -> Iterator[None]:
    pipeline.record_age = timedelta(days=6)  # The topics keep seven.
    yield
    pipeline.record_age = timedelta(0)


def paused_sink(pipeline: Pipeline) -> Iterator[None]:
    pipeline.site.run("jobs pause replica")
    pipeline.resting.add("job replica")
    yield
    pipeline.resting.clear()
    pipeline.site.run("jobs resume replica")


def ended_on_purpose(pipeline: Pipeline) -> Iterator[None]:
    pipeline.stop("lake")
    pipeline.resting.add("job lake")
    yield
    pipeline.resting.clear()
    pipeline.start("lake")
