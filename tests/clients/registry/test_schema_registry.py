"""Confluent's REST API, on a real cluster in this process."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import ssl
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftlog.base.errors import ConfigError
from raftlog.clients.registry.serving import serving
from raftlog.clients.registry.topic import Topic
from raftlog.ops.local.security.authority import Authority
from raftlog.testing import AsyncCluster, Cluster

FIRST = '{"type":"record","name":"Order","fields":[{"name":"item","type":"string"}]}'
SECOND = (
    '{"type":"record","name":"Order","fields":[{"name":"item","type":"string"},'
    '{"name":"n","type":"int","default":0}]}'
)
OTHER = '{"type":"record","name":"Order","fields":[{"name":"n","type":"int"}]}'


class Client:
    def __init__(self, url: str) -> None:
        self.url = url

    def __call__(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Return the JSON of the answer, or the error code."""
        content = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            f"{self.url}{path}",
            content,
            {"Content-Type": "application/vnd.schemaregistry.v1+json", **headers},
            method=method,
        )
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                if answer.status == 204:
                    return None
                assert answer.headers["Content-Type"] == "application/vnd.schemaregistry.v1+json"
                return json.loads(answer.read())
        except urllib.error.HTTPError as error:
            problem = json.loads(error.read())
            assert str(problem["error_code"]).startswith(str(error.code))
            assert problem["message"]
            return problem["error_code"]

    def register(self, subject: str, schema: str, **more: Any) -> Any:
        answer = self("POST", f"/subjects/{subject}/versions", {"schema": schema, **more})
        return answer["id"] if isinstance(answer, dict) else answer


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture
def ask(started: Cluster) -> Iterator[Client]:
    yield Client(started.schema_registry_url)
    started.reset()


def test_versions(ask: Client) -> None:
    assert ask("GET", "/subjects") == []
    assert ask("GET", "/schemas/types") == [
        "JSON",
        "PROTOBUF",
        "AVRO",
    ]
    assert [
        ask.register("a", FIRST),
        ask.register("a", f" {FIRST}"),
        ask.register("a", SECOND),
        ask.register("b", FIRST),
    ] == [1, 1, 2, 1]
    assert ask("GET", "/subjects/a/versions") == [1, 2]
    found = ask("GET", "/subjects/a/versions/latest")
    assert (
        found
        == ask("GET", "/subjects/a/versions/-1")
        == ask("POST", "/subjects/a", {"schema": SECOND})
    )
    assert (found["subject"], found["version"], found["id"], found["schema"]) == ("a", 2, 2, SECOND)
    assert ask("GET", "/subjects/a/versions/1/schema") == json.loads(FIRST)
    assert {**ask("GET", "/schemas/ids/2"), "id": 2} == found
    assert (found["schemaType"], found["deleted"]) == ("AVRO", False)
    assert found["ts"] > 0
    assert ask("GET", f"/schemas/guids/{found['guid']}") == {
        name: found[name] for name in ("guid", "schemaType", "schema", "ts")
    }
    assert ask("GET", "/schemas/ids/1?subject=b")["subject"] == "b"
    assert ask("GET", "/v1/metadata/version")["version"].startswith("8.3")
    assert ask("GET", "/schemas/ids/1/versions") == [
        {"subject": "a", "version": 1},
        {"subject": "b", "version": 1},
    ]
    assert [
        ask("GET", path)
        for path in ("/subjects/c/versions", "/subjects/a/versions/3", "/schemas/ids/3")
    ] == [40401, 40402, 40403]
    assert [ask("POST", f"/subjects/{subject}", {"schema": OTHER}) for subject in "ac"] == [
        40403,
        40401,
    ]


def test_compatibility(ask: Client) -> None:
    assert ask("GET", "/config") == {"compatibilityLevel": "BACKWARD"}
    assert [ask.register("a", FIRST), ask.register("a", OTHER)] == [1, 40901]
    check = "/compatibility/subjects/a/versions"
    assert ask("POST", f"{check}/latest", {"schema": OTHER}) == {"is_compatible": False}
    problems = ask("POST", f"{check}?verbose=true", {"schema": OTHER})["messages"]
    assert "n" in problems[0]
    assert problems[-1] == "{compatibility: 'BACKWARD'}"
    assert ask("PUT", "/config/a", {"compatibility": "none"}) == {"compatibility": "NONE"}
    assert ask("GET", "/config/a") == {"compatibilityLevel": "NONE"}
    assert ask.register("a", OTHER) == 2
    assert ask("GET", "/config/b") == 40408
    assert ask("GET", "/config/b?defaultToGlobal=true") == {"compatibilityLevel": "BACKWARD"}
    assert ask("DELETE", "/config/a") == {"compatibilityLevel": "NONE"}
    assert ask("GET", "/config/a") == 40408


def test_deletion(ask: Client) -> None:
    ask.register("part", '{"type":"fixed","name":"Part","size":2}')
    reference = {"name": "Part", "subject": "part", "version": -1}
    assert ask.register("a", '{"type":"array","items":"Part"}', references=[reference]) == 2
    assert ask("GET", "/subjects/a/versions/1")["references"] == [{**reference, "version": 1}]
    assert ask("GET", "/subjects/part/versions/1/referencedby") == [2]
    assert ask("DELETE", "/subjects/part") == 42206
    assert ask("DELETE", "/subjects/a?permanent=true") == 40405
    assert [
        ask("DELETE", "/subjects/a"),
        ask("DELETE", "/subjects/a"),
        ask("GET", "/subjects"),
    ] == [[1], 40404, ["part"]]
    assert ask("GET", "/subjects?deleted=true") == ["a", "part"]
    assert ask("GET", "/schemas/ids/2")["schema"]
    assert ask("DELETE", "/subjects/part") == [1]
    assert ask("DELETE", "/subjects/part?permanent=true") == 42206
    assert [ask("DELETE", "/subjects/a?permanent=true"), ask("GET", "/schemas/ids/2")] == [
        [1],
        40403,
    ]
    assert [
        ask("DELETE", f"/subjects/part/versions/1{more}") for more in ("", "?permanent=true")
    ] == [40406, 1]


def test_modes(ask: Client) -> None:
    assert ask("GET", "/mode") == {"mode": "READWRITE"}
    assert ask("PUT", "/mode", {"mode": "x"}) == 42204
    ask("PUT", "/mode/a", {"mode": "READONLY"})
    assert [
        ask.register("a", FIRST),
        ask.register("b", FIRST),
        ask.register("b", SECOND, id=9),
    ] == [42205, 1, 42205]
    assert ask("PUT", "/mode/b", {"mode": "IMPORT"}) == 42205
    assert ask("PUT", "/mode/c", {"mode": "IMPORT"}) == {"mode": "IMPORT"}
    assert ask.register("c", SECOND, id=70, version=5) == 70
    assert ask("GET", "/subjects/c/versions") == [5]
    assert ask.register("c", OTHER, id=70) == 42205
    assert ask("DELETE", "/mode/a") == {"mode": "READONLY"}
    assert ask.register("a", OTHER) == 71


def test_contexts_and_slashes(ask: Client) -> None:
    assert [
        ask.register("a", FIRST),
        ask.register(":.shop:a", SECOND),
        ask.register("a%2Fb.proto", SECOND),
    ] == [1, 1, 2]
    assert ask("GET", "/contexts") == [".", ".shop"]
    assert ask("GET", "/contexts/.shop/subjects") == [":.shop:a"]
    assert ask("GET", "/contexts/.shop/schemas/ids/1")["schema"] == SECOND
    assert ask("GET", "/subjects/a%2Fb.proto/versions") == [1]


def test_contexts_in_lists_and_look_ups(ask: Client) -> None:
    assert [ask.register("a", FIRST), ask.register(":.shop:tea", SECOND)] == [1, 1]
    lists = [
        ask("GET", f"/schemas{query}")
        for query in ("", "?subjectPrefix=:*:", "?subjectPrefix=:*:t", "?subjectPrefix=:.:a")
    ]
    assert [[one["subject"] for one in found] for found in lists] == [
        ["a"],
        [":.shop:tea", "a"],
        [":.shop:tea"],
        ["a"],
    ]
    assert [
        ask("GET", path)
        for path in ("/subjects", "/contexts/:.:/subjects", "/contexts?contextPrefix=.s")
    ] == [
        [":.shop:tea", "a"],
        ["a"],
        [".shop"],
    ]
    found = [
        ask("GET", "/subjects/tea/versions/1"),
        ask("POST", "/subjects/tea", {"schema": SECOND}),
        ask("GET", "/schemas/ids/1?subject=tea"),
    ]
    assert [one["subject"] for one in found] == [":.shop:tea"] * 3
    assert [ask("DELETE", "/subjects/tea/versions/1"), ask("DELETE", "/contexts/.shop")] == [
        40401,
        42211,
    ]
    assert [ask("DELETE", f"/subjects/:.shop:tea{more}") for more in ("", "?permanent=true")] == [
        [1],
        [1],
    ]
    assert [ask("DELETE", "/contexts/.shop"), ask("GET", "/contexts")] == [None, ["."]]


def test_settings_of_contexts(ask: Client) -> None:
    for scope in (":.shop:", ":.shop:a", "a"):
        ask("PUT", f"/mode/{scope}", {"mode": "READONLY"})
    assert ask("DELETE", "/mode/:.shop:?recursive=true") == {"mode": "READONLY"}
    assert [ask("GET", "/mode/:.shop:a"), ask("GET", "/mode/a")] == [40409, {"mode": "READONLY"}]
    assert [ask("PUT", "/mode/a", {"mode": None}), ask("GET", "/mode/a")] == [{}, 40409]
    ask("PUT", "/config/:.__GLOBAL:", {"compatibility": "FULL"})
    assert [
        ask("GET", f"/config/{subject}?defaultToGlobal=true")["compatibilityLevel"]
        for subject in ("a", ":.shop:a")
    ] == ["FULL", "FULL"]
    ask("PUT", "/config", {"compatibility": "NONE"})
    assert [
        ask("GET", f"/config/{subject}?defaultToGlobal=true")["compatibilityLevel"]
        for subject in ("a", ":.shop:a")
    ] == ["NONE", "FULL"]


def test_a_deleted_version_is_replaced_unless_a_schema_refers_to_it(ask: Client) -> None:
    for subject in "ab":
        ask.register(subject, FIRST)
    ask.register("c", '["Order"]', references=[{"name": "Order", "subject": "b", "version": 1}])
    for subject in "cab":
        ask("DELETE", f"/subjects/{subject}")
    assert [ask.register(subject, FIRST) for subject in "ab"] == [1, 1]
    assert [
        ask("GET", f"/subjects/{subject}/versions?deletedAsNegative=true") for subject in "ab"
    ] == [[2], [-1, 2]]
    ask("PUT", "/config/a", {"compatibility": "NONE"})
    assert [ask("DELETE", f"/subjects/a/versions/2{more}") for more in ("", "?permanent=true")] == [
        2,
        2,
    ]
    assert ask("GET", "/config/a") == 40408


def test_metadata_is_inherited(ask: Client) -> None:
    billing, sales = ({"properties": {"owner": name}} for name in ("billing", "sales"))
    assert [
        ask.register("a", FIRST, metadata=billing),
        ask.register("a", FIRST),
        ask("POST", "/subjects/a", {"schema": FIRST})["id"],
    ] == [1, 1, 1]
    assert ask.register("a", FIRST, metadata=billing | {"tags": {}, "sensitive": []}) == 1
    assert ask.register("a", SECOND) == 2
    assert ask("GET", "/subjects/a/versions/2")["metadata"] == billing
    assert [
        ask("POST", "/subjects/a/versions", {"metadata": sales})["schema"] for _ in range(2)
    ] == [SECOND] * 2
    assert [
        ask("GET", f"/subjects/a/metadata?key=owner&value={name}")["version"]
        for name in ("billing", "sales")
    ] == [2, 3]
    assert ask.register("a", SECOND, metadata={}) == 4
    assert "metadata" not in ask("GET", "/subjects/a/versions/4")


def test_the_version_minus_one_makes_an_old_schema_the_newest(ask: Client) -> None:
    assert [
        ask.register("a", FIRST),
        ask.register("a", SECOND),
        *(ask.register("a", FIRST, version=-1) for _ in range(2)),
    ] == [1, 2, 3, 3]
    assert ask("GET", "/subjects/a/versions/3")["metadata"] == {
        "properties": {"confluent:version": "3"}
    }
    assert [
        ask.register("a", SECOND, version=9),
        ask.register("a", SECOND, version=4),
        ask.register("a", SECOND),
    ] == [42201, 4, 2]


def test_a_look_up_prefers_the_version_that_is_exactly_the_request(ask: Client) -> None:
    assert [
        ask.register("a", FIRST),
        ask.register("a", FIRST, version=2),
        ask.register("a", FIRST, version=2),
    ] == [1, 2, 42201]
    numbered = {"properties": {"confluent:version": "2"}}
    assert ask("POST", "/subjects/a", {"schema": FIRST})["version"] == 1
    assert ask("POST", "/subjects/a", {"schema": FIRST, "metadata": numbered})["version"] == 2
    ask("DELETE", "/subjects/a/versions/1")
    assert ask("POST", "/subjects/a", {"schema": FIRST})["version"] == 2


def test_a_serializer_gets_the_rules_that_follow_an_empty_rule_set(ask: Client) -> None:
    def version_in(subject: str, **more: Any) -> Any:
        return ask("POST", f"/subjects/{subject}", {"schema": FIRST, **more})["version"]

    ask.register("none", FIRST)
    ask.register("empty", FIRST, ruleSet={"domainRules": []})
    assert version_in("empty") == 1
    for subject in ("none", "empty"):
        ask(
            "POST",
            f"/subjects/{subject}/versions",
            {"ruleSet": {"domainRules": [{"name": "named", "type": "CEL"}]}},
        )
    assert [version_in("none"), version_in("empty"), version_in("empty", ruleSet={})] == [1, 2, 1]
    assert ask.register("empty", FIRST) == ask("GET", "/subjects/empty/versions/2")["id"]


def test_a_protobuf_reference_needs_no_import(ask: Client) -> None:
    ask.register(
        "line",
        'syntax = "proto3"; package shop; message Line { string sku = 1; }',
        schemaType="PROTOBUF",
    )
    cart = 'syntax = "proto3"; package shop; message Cart { map<string, Line> lines = 1; }'
    more: dict[str, Any] = {
        "schemaType": "PROTOBUF",
        "references": [{"name": "line.proto", "subject": "line", "version": 1}],
    }
    assert [
        ask.register("cart", text, **more) for text in (cart, cart, cart.replace("Line", "Other"))
    ] == [2, 2, 42201]
    assert (
        'import "line.proto";' in ask("POST", "/subjects/cart", {"schema": cart, **more})["schema"]
    )


def test_what_the_tools_for_confluent_send_is_accepted(ask: Client) -> None:
    assert ask("GET", "/v1/metadata/deployment") == {"attributes": []}
    for encoding in ("utf-16", "utf-16-be", "utf-32", "utf-8-sig"):
        assert ask("PUT", "/config/a", '{"compatibility": "FULL"}'.encode(encoding)) == {
            "compatibility": "FULL"
        }
    assert ask(
        "PUT", "/config/b", {"compatibility": "NONE", "validateRules": True, "owner": "x"}
    ) == {"compatibility": "NONE"}
    assert (
        ask("PUT", "/config", {"compatibility": "FULL", "alias": "other"})["compatibility"]
        == "FULL"
    )
    assert ask.register("c", FIRST) == 1
    assert ask("GET", "/subjects") == ["c"]


def test_a_wrong_version_in_the_metadata_adds_only_one_version(ask: Client) -> None:
    assert [
        ask.register("a", FIRST, metadata={"properties": {"confluent:version": number}})
        for number in "7722"
    ] == [1, 1, 2, 2]


def test_each_setting_has_its_effect(ask: Client) -> None:
    def having(**properties: str) -> dict[str, Any]:
        return {"properties": properties}

    ask("PUT", "/config/a", {"compatibilityGroup": "major"})
    assert [
        ask.register("a", text, metadata=having(major=major))
        for text, major in ((FIRST, "1"), (OTHER, "1"), (OTHER, "2"))
    ] == [1, 40901, 2]
    rules = {"domainRules": [{"name": "positive", "type": "CEL"}]}
    ask(
        "PUT",
        "/config/b",
        {
            "defaultMetadata": having(x="1", y="1"),
            "overrideMetadata": having(z="3"),
            "defaultRuleSet": rules,
        },
    )
    assert [ask.register("b", FIRST, metadata=having(y="2", z="2")), ask.register("b", FIRST)] == [
        3,
        3,
    ]
    (found,) = ask("GET", "/schemas?ruleType=CEL")
    assert (found["metadata"], found["ruleSet"]) == (having(x="1", y="2", z="3"), rules)
    ask("PUT", "/config/c", {"validateFields": True})
    with_item = {
        "AVRO": FIRST,
        "JSON": '{"properties":{"item":{}}}',
        "PROTOBUF": 'syntax = "proto3"; message M { int32 item = 1; }',
    }
    reserved = {"properties": {"confluent:reserved": "pin, item"}}
    assert [
        ask.register("c", text, schemaType=kind, metadata=reserved)
        for kind, text in with_item.items()
    ] == [40901] * 3
    assert [ask.register("c", OTHER, metadata=reserved), ask.register("c", OTHER, metadata={})] == [
        4,
        40901,
    ]
    wrong = '{"type":"record","name":"R","fields":[{"name":"n","type":"int","default":null}]}'
    ask("PUT", "/config/d", {"validateNewSchemas": False})
    assert [ask.register("e", wrong), ask.register("d", wrong)] == [42201, 5]
    ask("PUT", "/config/e", {"alias": "a"})
    assert ask("GET", "/subjects/e/versions/1")["subject"] == "a"
    assert ask("GET", "/schemas?aliases=true&subjectPrefix=e")[0]["aliases"] == ["e"]
    ask("PUT", "/config/f", {"normalize": True})
    assert [
        ask.register("f", text, schemaType="JSON")
        for text in ('{"type":"object","title":"T"}', '{"title":"T","type":"object"}')
    ] == [6, 6]


def test_a_schema_is_found_with_its_references_written_out(ask: Client) -> None:
    ask.register("part", FIRST)
    assert (
        ask.register(
            "a",
            '["null","Order"]',
            references=[{"name": "Order", "subject": ":.:part", "version": 1}],
        )
        == 2
    )
    assert ask.register("a", f'["null",{FIRST}]') == 2
    assert ask("GET", "/subjects/a/versions") == [1]


def test_what_others_have_stored_breaks_nothing(started: Cluster, ask: Client) -> None:
    old = json.dumps(
        {
            "subject": "a",
            "version": 1,
            "id": 1,
            "schema": "{",
            "metadata": {"properties": 7, "tags": {"x": 1}},
        }
    )
    records = [
        (f'{{"subject":"a","version":1,"magic":{magic},"keytype":"SCHEMA"}}', old)
        for magic in (0, 1)
    ]
    records += [
        ('{"keytype":"CONFIG","magic":0}', '{"compatibilityLevel":"x","alias":3}'),
        ('{"keytype":"MODE","magic":0}', "{}"),
    ]
    records += [('{"keytype":"DELETE_SUBJECT","subject":"a","magic":0}', '{"version":null}')]

    async def write() -> None:
        with closing(Topic(started.bootstrap_servers, "_schemas", None)) as topic:
            await topic.write(
                [(key.encode(), value.encode()) for key, value in records],
                producer_id=-1,
                epoch=-1,
                sequence=-1,
            )

    ask("GET", "/subjects")
    asyncio.run(write())
    assert [ask("GET", "/config"), ask("GET", "/mode")] == [
        {"compatibilityLevel": "BACKWARD"},
        {"mode": "READWRITE"},
    ]
    assert [ask("POST", "/subjects/a", {"schema": FIRST}), ask.register("a", FIRST)] == [
        40403,
        42201,
    ]
    assert [ask("DELETE", f"/subjects/a{more}") for more in ("", "?permanent=true")] == [[1], [1]]
    deleted = {record.key for record in started.records("_schemas") if record.value is None}
    assert deleted >= {key.encode() for key, _ in records[:2]}, (
        "otherwise the version returns after compaction"
    )


@pytest.mark.parametrize(
    ("method", "path", "body", "code"),
    [
        ("POST", "/subjects/a/versions", {"schema": "{"}, 42201),
        ("POST", "/subjects/a/versions", {"schema": ""}, 42201),
        ("POST", "/subjects/a/versions", {"schema": FIRST, "schemaType": "XML"}, 42201),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": FIRST, "references": [{"name": "A", "subject": "b", "version": 1}]},
            42201,
        ),
        (
            "POST",
            "/subjects/a/versions",
            {
                "schema": json.dumps(
                    {"type": "enum", "name": "E", "symbols": [f"S{n}" for n in range(200_000)]}
                )
            },
            42209,
        ),
        ("POST", "/subjects/a/versions", b'{"schema": ', 400),
        ("PUT", "/config", b'{"a":' + b"[" * 100_000, 400),
        ("POST", "/subjects/a/versions", {"schema": 7}, 422),
        ("POST", "/subjects/a/versions", b" " * 100 * 1024**2, 42209),
        ("POST", f"/subjects/{'a' * 300}/versions", {"schema": FIRST}, 42208),
        ("GET", "/subjects/a/versions/0", None, 42202),
        ("GET", "/subjects/a/versions/x", None, 42202),
        ("PUT", "/config", {"compatibility": "SOME"}, 42203),
        ("GET", "/schemas/ids/x", None, 404),
        ("GET", f"/schemas/ids/{'9' * 5000}", None, 404),
        ("GET", f"/subjects/a/versions/{'0' * 5000}1", None, 42202),
        ("GET", "/contexts/a:b/subjects", None, 400),
        ("POST", "/subjects/__GLOBAL/versions", {"schema": FIRST}, 42208),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": '{"type":"enum","name":"E","symbols":["A"],"doc":"\\ud800"}', "id": 2**31},
            422,
        ),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": FIRST, "references": [{"name": "A", "subject": "b", "version": 10**30}]},
            42201,
        ),
        ("POST", "/subjects/a/versions", {"schema": FIRST, "metadata": {"properties": []}}, 422),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": FIRST, "metadata": {"a": json.loads("[" * 50 + "]" * 50)}},
            422,
        ),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": FIRST, "metadata": {"a": [[]] * 200_000}},
            42209,
        ),
        (
            "POST",
            "/subjects/a/versions",
            {"schema": FIRST, "ruleSet": {"domainRules": [{}]}},
            42210,
        ),
        ("POST", "/subjects/a/versions", {"schema": FIRST, "schemaTagsToAdd": [{}]}, 42201),
        ("PUT", "/config", {"compatibilityLevel": "SOME"}, 42203),
        ("PUT", "/config", {"compatibilityPolicy": "LOGICAL"}, 42203),
        ("PUT", "/config", {"compatability": "NONE"}, 422),
        ("PUT", "/config", {"normalize": "no"}, 422),
        ("PUT", "/config", {"validateRules": True}, 422),
        ("PUT", "/config", b"\xff\xfe{\x00}", 400),
        ("PUT", "/config/a%0A", {"compatibility": "NONE"}, 42208),
        ("PUT", "/mode", {"mode": "FORWARD"}, 42204),
        ("GET", "/nothing", None, 404),
        ("PATCH", "/subjects", None, 405),
    ],
    ids=lambda value: str(value)[:40] if not isinstance(value, bytes) else "bytes",
)
def test_bad_input(started: Cluster, method: str, path: str, body: Any, code: int) -> None:
    assert Client(started.schema_registry_url)(method, path, body) == code


def test_the_async_cluster_has_the_same_registry(started: Cluster) -> None:
    assert (
        asyncio.run(AsyncCluster(of=started).schema_registry_url()) == started.schema_registry_url
    )


def test_web_pages_have_no_access(ask: Client) -> None:
    """A foreign page can send requests through the browser of a user who runs a registry."""
    assert (
        ask("POST", "/subjects/a/versions", {"schema": FIRST}, Origin="http://example.com") == 403
    )
    assert ask("GET", "/subjects", Host="example.com") == 403
    assert ask("GET", "/subjects", Origin=ask.url) == []


def test_https_and_wrong_settings(started: Cluster, tmp_path: Path) -> None:
    authority = Authority.create("test")
    trusted, issued, wrong = (tmp_path / name for name in ("ca.pem", "registry.pem", "wrong.pem"))
    trusted.write_text(authority.certificate)
    issued.write_text(authority.issue("registry", ("127.0.0.1",)))
    wrong.write_text("no certificate")

    async def serve(**options: Any) -> Any:
        async with serving(started.bootstrap_servers, **options) as url:
            context = ssl.create_default_context(cafile=str(trusted))
            return json.loads(
                await asyncio.to_thread(
                    lambda: urllib.request.urlopen(f"{url}/subjects", context=context).read()
                )
            )

    assert asyncio.run(serve(certificate=issued)) == []
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        for options in (
            {"certificate": wrong},
            {"certificate": tmp_path / "missing.pem"},
            {"port": taken.getsockname()[1]},
        ):
            with pytest.raises(ConfigError):
                asyncio.run(serve(**options))


def test_an_id_means_one_place_for_each_protobuf_message(ask: Client) -> None:
    def send(path: str, schema: str) -> Any:
        answer = ask("POST", path, {"schema": schema, "schemaType": "PROTOBUF"})
        return answer["id"] if isinstance(answer, dict) else answer

    def messages(schema_id: int) -> list[str]:
        return re.findall(r"message (\w+)", ask("GET", f"/schemas/ids/{schema_id}")["schema"])[1:]

    field = "map<string, string> m = 1;"
    nested = "message A {} message B {}"
    entry = (
        "repeated .M.MEntry m = 1; message MEntry { option map_entry = true; string key = 1; "
        "string value = 2; }"
    )
    first, last, of_java = (
        f'syntax = "proto3"; message M {{ {body} }}'
        for body in (field + nested, nested + field, entry + nested)
    )
    assert send("/subjects/a/versions", first) == 1
    compiled = ask("GET", "/schemas/ids/1?format=serialized")["schema"]
    assert [send("/subjects/a", one) for one in (compiled, last, of_java)] == [1, 1, 40403]
    assert [send("/subjects/a/versions", one) for one in (of_java, compiled, last)] == [2, 2, 3]
    assert [send("/subjects/a", one) for one in (first, compiled, last)] == [1, 2, 3]
    assert (messages(1), messages(2)) == (["A", "B"], ["MEntry", "A", "B"])
    assert send("/subjects/b/versions", of_java) == 2
    for subject in "abc":  # Java does not count the entries if it asks for normalization.
        assert messages(send(f"/subjects/{subject}/versions?normalize=true", of_java)) == ["A", "B"]


def test_a_setting_does_not_change_the_inherited_level(ask: Client) -> None:
    ask("PUT", "/config/:.__GLOBAL:", {"compatibility": "FULL"})
    ask("PUT", "/config", {"normalize": False})
    assert ask("GET", "/config/a?defaultToGlobal=true")["compatibilityLevel"] == "FULL"


def test_a_context_may_lack_its_last_colon(ask: Client) -> None:
    ask("PUT", "/mode/:.prod", {"mode": "READONLY"})
    assert ask.register(":.prod:a", FIRST) == 42205
    assert ask("GET", "/mode/:.prod:") == {"mode": "READONLY"}


def test_a_new_schema_may_not_refer_to_a_deleted_one(ask: Client) -> None:
    ask.register("a", FIRST)
    ask("DELETE", "/subjects/a")
    assert (
        ask.register(
            "b", '["null","Order"]', references=[{"name": "Order", "subject": "a", "version": 1}]
        )
        == 42201
    )


def test_the_same_text_has_one_id_in_each_format(ask: Client) -> None:
    text = '{"type":"array","items":{"type":"string","x":1}}'
    assert [
        ask.register(f"s{n}", text, schemaType=kind) for n, kind in enumerate(["JSON", "AVRO"] * 2)
    ] == [1, 2, 1, 2]


def test_ids_continue_after_an_import_of_the_last_one(ask: Client) -> None:
    assert ask.register("a", FIRST) == 1
    ask("DELETE", "/subjects/a")
    ask("DELETE", "/subjects/a?permanent=true")
    ask("PUT", "/mode/b", {"mode": "IMPORT"})
    assert ask.register("b", SECOND, id=2**31 - 1, version=1) == 2**31 - 1
    assert [ask.register("c", OTHER), ask.register("d", '"int"')] == [2, 3]
