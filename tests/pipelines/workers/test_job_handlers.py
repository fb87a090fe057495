"""How a worker decodes a job and calls its handler, without a cluster."""

from __future__ import annotations

import gc
import json
import pickle
import subprocess
import sys
import threading
import weakref
from contextlib import closing
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest
from django.utils.functional import lazystr

from raftlog import InvalidArgument, Record, Reject
from raftlog.clients.records.record import record_of
from raftlog.clients.records.text.record_types import Consumed
from raftlog.pipelines.workers.decoding import Decoding
from raftlog.pipelines.workers.delays import Retry
from raftlog.pipelines.workers.handlers import Handlers, failure_of
from raftlog.pipelines.workers.locks import Job
from tests.waiting import WAIT_S, eventually

DJANGO = """
import django, sys, threading
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from raftlog.pipelines.workers.handlers import Handlers, Job

def succeeds(handler, count):
    handlers = Handlers(handler, lambda *_: None, threads=1, time_limit_s=600)
    ended = threading.Semaphore(0)
    handlers.on_end = ended.release
    for _ in range(count):
        handlers.start(Job("record", 1))
        ended.acquire()
        ((_, error),) = handlers.take_ended()
        assert error is None, error

def store(job):
    connection.cursor().execute("select 1")
    connection.connection.close()  # As a restart of the database does.

async def store_async(job):
    await sync_to_async(store)(job)

succeeds(id, 1)  # Django is imported, but has no settings.
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}
settings.configure(DATABASES={"default": database})
django.setup()
succeeds(store, 3)
succeeds(store_async, 3)
"""


@dataclass
class Order:
    day: date
    amount: Decimal


class Item(pydantic.BaseModel):
    count: int


class Refund(pydantic.BaseModel):
    user_id: int = pydantic.Field(0, serialization_alias="userId")
    shop_id: int = pydantic.Field(0, validation_alias="shopId")


@pydantic.dataclasses.dataclass
class Stock:
    count: int = pydantic.Field(ge=0)


def consumed(value: bytes | None) -> Consumed:
    return Consumed(
        topic="jobs", partition=0, offset=7, timestamp_ms=1, key=None, value=value, headers=[]
    )


@pytest.mark.parametrize(
    ("value_type", "value", "data"),
    [
        (None, b"\xff", b"\xff"),
        (str, b"text", "text"),
        (dict, b'{"a": 1}', {"a": 1}),
        (dict[str, object], b'{"a": 1}', {"a": 1}),
        (
            Order,
            b'{"day": "2026-01-02", "amount": "0.10"}',
            Order(date(2026, 1, 2), Decimal("0.1")),
        ),
        (Order, None, None),
        (Item, b'{"count": 2}', Item(count=2)),
        (list[Item], b'[{"count": 2}]', [Item(count=2)]),
        (Refund | Item, b'{"count": 2}', Item(count=2)),
        (Refund, b'{"userId": 1, "shop_id": 2}', Refund.model_construct(user_id=1, shop_id=2)),
        (Refund, b'{"user_id": 1, "shopId": 2}', Refund.model_construct(user_id=1, shop_id=2)),
        (Stock, b'{"count": 2}', Stock(2)),
        (dict[str, timedelta], Record({"for": timedelta(400)}).value, {"for": timedelta(400)}),
    ],
)
def test_data_is_decoded_and_the_record_stays_as_it_was(value_type: Any, value, data) -> None:
    job = pickle.loads(pickle.dumps(Decoding(value_type).record(consumed(value), 3)))
    assert (job.data, job.attempt) == (data, 3)
    assert job == record_of(consumed(value))


@pytest.mark.parametrize(
    ("value_type", "value", "problem"),
    [
        (str, b"\xff", "utf-8"),
        (dict, b"\0\0\0\0\1a", "needs registry"),
        (Order, b"{}", "day"),
        (Item, b"{}", "count"),
        (list[Item], b"[{}]", "count"),
    ],
)
def test_a_value_that_does_not_fit_is_rejected(value_type: Any, value: bytes, problem: str) -> None:
    with pytest.raises(Reject, match=problem):
        Decoding(value_type).record(consumed(value), 1)


@pytest.mark.parametrize("value_type", ["json", json, json.loads, list[Path], 3])
def test_a_type_that_no_value_could_fit_is_refused(value_type: Any) -> None:
    with pytest.raises(InvalidArgument, match="value_type must be"):
        Decoding(value_type)


class Tree(pydantic.BaseModel, extra="forbid", strict=True):
    day: date = pydantic.Field(date.min, serialization_alias="Day")
    size: int = pydantic.Field(0, validation_alias=pydantic.AliasChoices("s", "S"))
    parts: dict[str, list[Tree | Refund]] = pydantic.Field({}, serialization_alias="Parts")
    notes: dict[str, int] = {}


class Named(pydantic.BaseModel, populate_by_name=True):
    shop_id: int = pydantic.Field(0, validation_alias="shopId")


class Hook(pydantic.BaseModel):
    body: pydantic.Json[Any]

    @pydantic.computed_field
    def size(self) -> int:
        return len(self.body)


class Parcel(msgspec.Struct, rename="camel", tag=True):
    sent_on: dict[UUID, date]
    refund: Refund


@pydantic.dataclasses.dataclass
class Shelf:
    count: int = pydantic.Field(0, serialization_alias="n")


Color = Enum("Color", {"RED": "red"})
REFUND = Refund(user_id=1, shopId=2)


@pytest.mark.parametrize(
    ("kind", "data"),
    [
        (list[Refund | None], [REFUND, None]),
        (Tree, Tree(parts={"Day": [Tree(day=date.max, s=3), REFUND]}, notes={"Day": 1})),
        (Named, Named(shop_id=1)),
        (Shelf, Shelf(1)),
        (list[Hook], [Hook(body='{"a": 1}'), Hook(body='"12"')]),
        (Parcel, Parcel({UUID(int=1): date.max}, REFUND)),
        (
            list[dict[UUID, dict[date, dict[Color, int]]]],
            [{UUID(int=1): {date.max: {Color.RED: 1}}}],
        ),
        (str, lazystr("text")),
    ],
)
def test_a_handler_gets_what_was_sent(kind: Any, data: Any, caplog: Any) -> None:
    job = Decoding(dict[str, kind]).record(consumed(Record({"a": data}).value), 1)
    assert job.data == {"a": data}
    assert not caplog.text


def test_an_alias_that_would_lose_its_field_is_refused() -> None:
    class OneWay(pydantic.BaseModel):
        count: int = pydantic.Field(0, serialization_alias="n")

        def __init__(self, **fields: Any) -> None:
            super().__init__(**fields)

    class BothWays(OneWay, Named):
        count: int = pydantic.Field(0, alias="n")

    with pytest.raises(InvalidArgument, match="one `alias` for both ways"):
        Decoding(OneWay)
    sent = BothWays(n=1, shop_id=2)
    assert Decoding(BothWays).record(consumed(Record(sent).value), 1).data == sent


def test_computed_fields_and_the_names_of_a_struct_are_sent() -> None:
    assert Record(Hook(body="[7]")).value == b'{"body": "[7]", "size": 1}'
    assert Record(Parcel({}, REFUND)).value.startswith(b'{"type": "Parcel", "sentOn": {}')


@pydantic.dataclasses.dataclass(config={"extra": "forbid"})
class Line:
    cents: int

    @pydantic.computed_field
    def tax(self) -> int:
        return self.cents // 5


class Bill(pydantic.BaseModel, extra="forbid", strict=True):
    day: date
    lines: list[Line | Bill]

    @pydantic.computed_field(alias="lineCount")
    def line_count(self) -> int:
        return len(self.lines)


def test_a_model_that_forbids_extra_fields_reads_its_computed_ones() -> None:
    sent = Bill(day=date.max, lines=[Line(10), Bill(day=date.min, lines=[])])
    value = Record(sent).value
    read = Decoding(Bill).record(consumed(value), 1).data
    assert (vars(read), read.model_fields_set) == (vars(sent), {"day", "lines"})
    assert vars(read.lines[0]) == {"cents": 10}
    with pytest.raises(Reject, match="unknown"):
        Decoding(Bill).record(consumed(value.replace(b"lineCount", b"unknown")), 1)


def test_a_secret_is_not_sent_as_asterisks() -> None:
    class Login(pydantic.BaseModel):
        token: pydantic.SecretStr

    login = Login(token=pydantic.SecretStr("a"))
    with pytest.raises(InvalidArgument, match="get_secret_value"):
        Record(login)
    assert Record({"token": login.token.get_secret_value()}).value == b'{"token": "a"}'


def error_of(handler: Any) -> Any:
    ended = threading.Event()
    with closing(Handlers(handler, Decoding().record, threads=1, time_limit_s=600)) as handlers:
        handlers.on_end = ended.set
        handlers.start(Job(consumed(b""), 1))
        assert ended.wait(WAIT_S)
        ((_, error),) = handlers.take_ended()
    return error


@pytest.mark.parametrize(("other", "kind"), [(Reject(), Reject), (OSError(), ExceptionGroup)])
def test_a_task_group_rejects_unless_it_has_other_errors(other: Exception, kind: type) -> None:
    async def handle(_: object) -> None:
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [Reject("no address")]), other])

    error = error_of(handle)
    assert type(error) is kind
    assert failure_of(error).exception == "Reject: no address"


def test_a_task_group_waits_for_its_longest_retry() -> None:
    async def handle(_: object) -> None:
        raise ExceptionGroup("outer", [Reject(), Retry(1), ExceptionGroup("inner", [Retry(60)])])

    assert error_of(handle).after_s == 60


def test_a_failed_coroutine_frees_its_variables_without_the_garbage_collector() -> None:
    references = []

    async def handle(job: object) -> None:
        references.append(weakref.ref(job))
        raise OSError

    gc.disable()
    try:
        error_of(handle)
        eventually(lambda: references[0]() is None)
    finally:
        gc.enable()


def test_a_broken_connection_of_django_harms_no_later_job(tmp_path: Path) -> None:
    command = [sys.executable, "-c", DJANGO, tmp_path / "database"]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_S)
    assert (ended.returncode, ended.stderr) == (0, "")
