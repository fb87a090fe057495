"""The parts of the console that need no cluster.

They are long lists, pages of records, records in forms, and JSON in colour.
"""

from __future__ import annotations

import asyncio
import json
import random
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from raftlog_cli.command import CommandSession
from starlette.requests import Request

from raftlog.base.ids import TopicPartition
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.session import Session
from raftlog.clients.records.text.record_types import Consumed
from raftlog.ops.console import reading
from raftlog.ops.console.accounts import Accounts, needs_key
from raftlog.ops.console.cluster import Cluster, Workers
from raftlog.ops.console.lists import Column, listed
from raftlog.ops.console.markup import preview, readable
from raftlog.ops.console.odd import odd_records
from raftlog.ops.console.reading import decode_offsets, encode_offsets, read_page
from raftlog.ops.console.record_form import fields_of_record, record_of_fields

HEADERS = st.tuples(
    st.text(max_size=12) | st.text('a:" \\\n', max_size=5),
    st.none() | st.binary(max_size=12) | st.text(max_size=12).map(str.encode),
)


def request(query: str) -> Request:
    return Request(
        {
            "type": "http",
            "method": "GET",
            "path": "/",
            "headers": [],
            "query_string": query.encode(),
        }
    )


def test_a_long_list() -> None:
    rows = [(f"topic-{number}", number % 7 or None) for number in range(1000)]
    columns = {
        "name": Column("Topic", lambda row: row[0]),
        "size": Column("Size", lambda row: row[1], is_number=True),
    }
    first = listed(request("sort=-size&search=TOPIC+1"), rows, columns)
    assert (first.total, first.found, len(first.rows)) == (
        1000,
        sum("1" in name for name, _ in rows),
        50,
    )
    assert [size for _, size in first.rows] == sorted(
        (size for _, size in first.rows), reverse=True
    )
    assert first.rows[0][1] == 6
    last = listed(request(f"sort=-size&search=topic+1&page={first.pages}"), rows, columns)
    assert last.rows[-1][1] is None, "rows without a value come last"
    assert (
        listed(request("sort=-size&search=topic+1&page=999999999999999999"), rows, columns).page
        == 1
    )
    assert first.sort_after_click("size") == "size"
    assert first.sort_after_click("name") == "name"
    assert listed(request("sort=__class__"), rows, columns).sort == "name"


@pytest.mark.parametrize("seed", range(30))
@pytest.mark.parametrize("is_newest_first", [True, False], ids="is_newest_first={}".format)
def test_pages_have_each_record_once(
    monkeypatch: pytest.MonkeyPatch, seed: int, is_newest_first: bool
) -> None:
    """Also if times go back, and if compaction and transactions leave gaps in the offsets."""
    rng = random.Random(seed)
    logs: dict[TopicPartition, list[Consumed]] = {}
    for number in range(rng.randint(1, 5)):
        offsets = sorted(rng.sample(range(3000), rng.randint(0, 400)))
        logs[TopicPartition("t", number)] = [
            Consumed("t", number, offset, offset + rng.randint(0, 50), None, b"%d" % offset, [])
            for offset in offsets
        ]

    def read_windows(
        _brokers: Any, windows: dict[TopicPartition, tuple[int, int]], **_: Any
    ) -> Iterator[Consumed]:
        for key, (start, end) in windows.items():
            yield from (record for record in logs[key] if start <= record.offset < end)

    monkeypatch.setattr(reading, "read_windows", read_windows)
    # As if the records were large.
    monkeypatch.setattr(reading, "STEP_BYTES_MAX", 100 if seed % 3 == 0 else 10**6)
    monkeypatch.setattr(reading, "PAGE_BYTES_MAX", 50 if seed % 3 == 0 else 10**6)
    is_wanted = rng.choice([None, lambda record: record.offset % 7 == 0])
    wanted = [
        record for log in logs.values() for record in log if is_wanted is None or is_wanted(record)
    ]
    rest = dict.fromkeys(logs, (0, 3000))
    found: list[Consumed] = []
    for _ in range(1000):
        page = read_page(
            Session(""),
            rest,
            count=rng.randint(1, 60),
            is_newest_first=is_newest_first,
            is_wanted=is_wanted,
            seconds=60,
        )
        found += page.records
        rest = page.rest
        if page.is_complete:
            break
    assert len(found) == len(wanted)
    assert sorted(found) == sorted(wanted)
    if all(record.timestamp_ms == record.offset for record in wanted):
        assert found == sorted(
            found, key=lambda record: record.timestamp_ms or 0, reverse=is_newest_first
        )
    for number in range(len(logs)):
        order = [record.offset for record in found if record.partition == number]
        assert order == sorted(order, reverse=is_newest_first)


def test_offsets_in_an_address() -> None:
    offsets = {TopicPartition("t", 3): 17, TopicPartition("t", 0): 2**62}
    assert decode_offsets(encode_offsets(offsets)) == {0: 2**62, 3: 17}


@given(
    st.none() | st.binary(max_size=30) | st.text(max_size=30).map(str.encode),
    st.none() | st.binary(max_size=60),
    st.lists(HEADERS, max_size=3),
)
def test_a_record_that_nobody_changes(
    key: bytes | None, value: bytes | None, headers: list[tuple[str, bytes | None]]
) -> None:
    again = record_of_fields(fields_of_record(Consumed("t", 0, 0, 0, key, value, headers)))
    assert (again.key, again.value, again.headers) == (key, value, headers)


@pytest.mark.parametrize("value", [b'{"a" :1,  "b":"\\u00fc\\/"} ', b"[1,2, 3]", b"", None])
def test_an_untouched_value_keeps_its_bytes(value: bytes | None) -> None:
    original = Consumed("t", 0, 0, 0, b"k", value, [])
    fields = fields_of_record(original) | {"key": "other", "headers": "a: b"}
    assert record_of_fields(fields, original)[:3] == (b"other", value, [("a", b"b")])


@pytest.mark.parametrize(
    ("fields", "sent"),
    [
        ({"key": "", "value": ""}, (None, b"", [])),
        ({"key": "", "key_base64": "on", "no_value": "on"}, (None, None, [])),
        ({"empty_key": "on", "value": "v"}, (b"", b"v", [])),
        ({"value": "AAE=", "value_base64": "on", "layout": "line"}, (None, b"\0\1", [])),
        ({"headers": 'a:b: c\n"a:b": c'}, (None, b"", [("a", b"b: c"), ("a:b", b"c")])),
    ],
)
def test_what_a_form_sends(fields: dict[str, str], sent: tuple[object, ...]) -> None:
    assert record_of_fields(fields)[:3] == sent


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"key": "k", "empty_key": "on"}, "a key is typed"),
        ({"value": "v", "no_value": "on"}, "a value is typed"),
        ({"headers": '"a: b'}, "is not like name: value"),
        ({"headers": '"\\x": b'}, "is not like name: value"),
    ],
)
def test_typed_text_is_not_dropped(fields: dict[str, str], problem: str) -> None:
    with pytest.raises(InvalidArgument, match=problem):
        record_of_fields(fields)


def test_one_tick_makes_a_record_a_tombstone() -> None:
    original = Consumed("t", 0, 0, 0, b"k", b'{"a":1}', [])
    fields = fields_of_record(original) | {"no_value": "on"}
    assert record_of_fields(fields, original).value is None


@pytest.mark.parametrize(
    "value",
    [
        b'{"id": 7, "total": 10.00}',
        b'{"id":12345678901234567890.10,"a":[1,{"b":"\\u00e9"}]}',
        b"[1, 2]",
    ],
)
def test_json_is_sent_in_one_line_again(value: bytes) -> None:
    fields = fields_of_record(Consumed("t", 0, 0, 0, None, value, []))
    assert "\n" in fields["value"]
    sent = record_of_fields(fields).value or b""
    assert sent.replace("é".encode(), b"\\u00e9") == value
    assert record_of_fields(fields | {"as_typed": "on"}).value == fields["value"].encode()
    with pytest.raises(InvalidArgument, match="not JSON any more"):
        record_of_fields(fields | {"value": fields["value"][:-1]})


@given(
    st.text(max_size=80),
    st.dictionaries(
        st.text(max_size=8),
        st.text(max_size=8) | st.integers() | st.booleans() | st.none(),
        max_size=4,
    ),
)
def test_no_markup_gets_through(text: str, fields: dict[str, Any]) -> None:
    for content in (
        text.encode(errors="replace"),
        json.dumps(fields, ensure_ascii=False).encode(errors="replace"),
    ):
        shown = re.sub(
            r'<span class="json-(name|text|number|word)">|</span>', "", str(readable(content))
        )
        assert not set("<>\"'") & set(shown)


def test_a_preview() -> None:
    assert preview(b'{\n  "a": 1\n}') == '{ "a": 1 }'
    assert preview(b"\x1b[31m\xff") == "\\u001b[31m\\xff"
    assert preview("é".encode() * 5000).endswith("é…")


@pytest.mark.parametrize(
    ("properties", "has_passwords", "needs"),
    [
        pytest.param("", False, False, id="plaintext"),
        pytest.param("security.protocol=SSL", False, False, id="tls"),
        pytest.param(
            "security.protocol=SSL\nssl.keystore.location=/own.pem",
            False,
            True,
            id="client-certificate",
        ),
        pytest.param(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\nsasl.username=u\n"
            "sasl.password=p",
            True,
            True,
            id="plain",
        ),
        pytest.param(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanisms=SCRAM-SHA-256\nsasl.username=u\n"
            "sasl.password=p",
            True,
            True,
            id="scram",
        ),
        pytest.param(
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=OAUTHBEARER",
            False,
            True,
            id="oauthbearer",
        ),
    ],
)
def test_who_must_sign_in(
    tmp_path: Path, properties: str, has_passwords: bool, needs: bool
) -> None:
    config = tmp_path / "client.properties"
    config.write_text(properties)
    session = Session("localhost:9092", config=config)
    assert Accounts(session, Workers(), key=None).has_passwords is has_passwords
    assert needs_key(session, is_local=True) is needs
    assert needs_key(session, is_local=False), "everybody in the network could reach it"
    assert needs_key(session, is_local=True, hosts=["console.example.com"]), "a proxy shares it"


def test_the_key_for_the_browser_works_once(monkeypatch: pytest.MonkeyPatch) -> None:
    accounts = Accounts(Session("localhost:9092"), Workers(), key="lasting")
    key = accounts.single_use_key()
    assert key is not None
    assert accounts.account_of(accounts.open_with_key(key)) is accounts.owner
    assert accounts.open_with_key(key) is None
    assert all(accounts.open_with_key("lasting") for _ in range(2))

    monkeypatch.setattr("raftlog.ops.console.accounts.SINGLE_USE_KEY_S", 0.0)
    assert accounts.open_with_key(accounts.single_use_key() or "") is None


def test_a_user_who_signs_in_keeps_the_name_of_the_profile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftlog.ops.console.accounts._log_in", lambda _session: None)
    accounts = Accounts(
        CommandSession("127.0.0.1:26499", profile="production"), Workers(), key="key"
    )
    account = accounts.account_of(asyncio.run(accounts.open("anna", "secret")))
    assert account is not None
    assert account.user == "anna"
    assert vars(account.cluster.session)["profile"] == "production"


def test_records_that_differ_from_the_others() -> None:
    usual = {"id": 7, "customer": {"name": "anna"}, "note": None, "total": 4.5}
    odd = [
        ({"total": "4,50"}, "total is a text, not a number"),
        ({"total": 4, "note": "a text, which half of them have", "more": True}, None),
        ({"customer": None}, "customer is null, not an object"),
        ({"customer": {}}, "no customer.name"),
    ]
    documents = [usual | {"note": "" if number % 2 else None} for number in range(60)] + [
        usual | each for each, _ in odd
    ]
    records = [
        Consumed("orders", 0, offset, None, None, json.dumps(each).encode(), [])
        for offset, each in enumerate(documents)
    ]
    records += [
        records[0]._replace(offset=90 + offset, value=value)
        for offset, value in enumerate((None, b"{", b"[1]", b"\xff"))
    ]
    assert odd_records(records) == {
        (0, 60 + place): note for place, (_, note) in enumerate(odd) if note
    }
    assert odd_records(records[-12:-3]) == {}, "too few to know what is usual"


def test_a_failed_refresh_ends_a_cached_answer() -> None:
    def refuse(_brokers: object) -> str:
        raise InvalidArgument("revoked")

    async def visit() -> None:
        cluster = Cluster(Session("127.0.0.1:1"), workers)  # No request is sent.
        await cluster.known("page", lambda _brokers: "old", fresh_s=3600)
        await asyncio.wait([cluster._ask_once("page", refuse)])
        await cluster.known("page", refuse, fresh_s=3600)

    with closing(Workers()) as workers, pytest.raises(InvalidArgument, match="revoked"):
        asyncio.run(visit())
