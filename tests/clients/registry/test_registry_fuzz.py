"""Random requests, valid and broken, to the HTTP API.

None gets a 500, and what was registered is found again, also by a later instance.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import random
import urllib.parse
from collections import Counter
from contextlib import closing
from typing import Any

import pytest

from raftlog.clients.registry.serving import serving
from raftlog.clients.registry.settings import MODES, SETTINGS
from raftlog.testing import Cluster

SUBJECTS = ["a", "b-value", "c/d", ":.x:a", ":.:a", ":.x:", ":.__GLOBAL:"]
TEXTS = [
    *SUBJECTS,
    "",
    " ",
    ":",
    ":.",
    ":.:",
    ":*:",
    ":.x",
    "\0",
    "é😀",
    "%",
    "latest",
    "-1",
    "true",
    "9" * 30,
    "x" * 300,
    "²",
    "confluent:version",
]
NUMBERS = [0, 1, 2, 3, -1, -2, 2**31 - 1, 2**31, 10**30, 1.5, 1e308]
KEYS = [
    *SETTINGS,
    "compatibility",
    "subject",
    "properties",
    "tags",
    "sensitive",
    "domainRules",
    "name",
    "type",
    "$ref",
    "mode",
    "version",
    "id",
]
QUERY = [
    "deleted",
    "deletedOnly",
    "deletedAsNegative",
    "permanent",
    "normalize",
    "verbose",
    "force",
    "recursive",
    "defaultToGlobal",
    "aliases",
]
QUERY += [
    "latestOnly",
    "fetchMaxId",
    "format",
    "referenceFormat",
    "subject",
    "subjectPrefix",
    "contextPrefix",
    "offset",
    "limit",
    "key",
    "ruleType",
]
READS = (
    "/ /subjects /subjects/S/versions /subjects/S/versions/N /subjects/S/versions/N/schema "
    "/subjects/S/versions/N/referencedby /subjects/S/metadata"
)
READS += (
    " /schemas /schemas/ids/N /schemas/ids/N/versions /schemas/ids/N/subjects /schemas/guids/N "
    "/config /config/S /mode /mode/S /contexts"
)
REQUESTS = [
    *(("GET", path) for path in READS.split()),
    *[("POST", "/subjects/S/versions")] * 12,
    *(
        ("POST", path)
        for path in (
            "/subjects/S",
            "/compatibility/subjects/S/versions",
            "/compatibility/subjects/S/versions/N",
        )
        * 2
    ),
    *(("PUT", path) for path in ("/config", "/config/S", "/config/S", "/config/S", "/mode/S")),
    *(
        ("DELETE", path)
        for path in (
            "/subjects/S",
            "/subjects/S",
            "/subjects/S/versions/N",
            "/config",
            "/config/S",
            "/mode/S",
            "/contexts/S",
        )
    ),
]


class Generator:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.pick = self.rng.choice

    def is_one_in(self, count: int) -> bool:
        return self.rng.randrange(count) == 0

    def anything(self, depth: int = 0) -> Any:
        if depth < 3 and self.is_one_in(3):
            values = [self.anything(depth + 1) for _ in range(self.rng.randrange(3))]
            return values if self.is_one_in(2) else {self.pick(KEYS): value for value in values}
        return self.pick([*TEXTS, *NUMBERS, None, True, False, "\ud800"])

    def damaged(self, value: Any) -> Any:
        """Replace or add one part."""
        if isinstance(value, dict) and not self.is_one_in(8):
            name = self.pick([*value, self.pick(KEYS)])
            return value | {name: self.damaged(value.get(name))}
        if isinstance(value, list) and value and not self.is_one_in(4):
            return [*value[1:], self.damaged(value[0])]
        return self.anything()

    def schema(self) -> dict[str, Any]:
        kind = self.pick(["AVRO", "AVRO", "JSON", "PROTOBUF"])
        names = self.rng.sample("wxyz", self.rng.randrange(3))
        needs = (
            [{"name": "R0", "subject": self.pick(SUBJECTS), "version": self.pick([1, 2, -1])}]
            if self.is_one_in(5)
            else []
        )
        if kind == "PROTOBUF":
            fields = "".join(
                f"{self.pick(['int32', 'string', 'map<string, M>'])} {name} = {ord(name)}; "
                for name in names
            )
            text = 'syntax = "proto3"; ' + 'import "R0"; ' * len(needs) + f"message M {{ {fields}}}"
        else:
            types: list[Any] = (
                ["int", "long", ["null", "R0"]]
                if kind == "AVRO"
                else [{"type": "integer"}, {"enum": [1]}, {"$ref": "R0"}]
            )
            chosen = {name: self.pick(types[: 2 + len(needs)]) for name in names}
            record = {
                "type": "record",
                "name": f"R{len(needs)}",
                "fields": [{"name": name, "type": one} for name, one in chosen.items()],
            }
            schema = record if kind == "AVRO" else {"type": "object", "properties": chosen}
            text = json.dumps(
                self.damaged(schema) if self.is_one_in(4) else schema, indent=self.pick([None, 1])
            )
        if self.is_one_in(12):
            cut = self.rng.randrange(len(text))
            text = text[:cut] + self.pick(TEXTS) + text[cut + self.pick([0, 1, 5]) :]
        more = {
            "metadata": self.metadata(),
            "ruleSet": self.rules(),
            "id": self.pick(NUMBERS),
            "version": self.pick(NUMBERS),
        }
        return {"schema": text, "schemaType": kind, "references": needs} | {
            name: value for name, value in more.items() if self.is_one_in(8)
        }

    def metadata(self) -> dict[str, Any]:
        return {
            "properties": {
                self.pick(["group", "confluent:version", "confluent:reserved"]): self.pick(
                    ["1", "2", "x"]
                )
            },
            "tags": {"w": ["PII"]},
        }

    def rules(self) -> dict[str, Any]:
        return {"domainRules": [{"name": self.pick("rs"), "type": self.pick(TEXTS)}]}

    def settings(self) -> dict[str, Any]:
        given = {
            "compatibility": self.pick(["NONE", "NONE", "FULL_TRANSITIVE"]),
            "compatibilityGroup": "group",
            "alias": self.pick(TEXTS),
        }
        flags = {
            name: self.is_one_in(2)
            for name in ("normalize", "validateFields", "validateNewSchemas")
        }
        contracts = {
            self.pick(["defaultMetadata", "overrideMetadata"]): self.metadata(),
            "defaultRuleSet": self.rules(),
        }
        return {
            name: value for name, value in (given | flags | contracts).items() if self.is_one_in(3)
        }

    def request(self) -> tuple[str, str, bytes | None]:
        method, pattern = self.pick(REQUESTS)
        subject, number = (
            self.pick(TEXTS if self.is_one_in(8) else usual)
            for usual in (SUBJECTS, ["1", "2", "3", "latest"])
        )
        path = "/".join(
            {"S": urllib.parse.quote(subject, safe=""), "N": urllib.parse.quote(number)}.get(
                part, part
            )
            for part in pattern.split("/")
        )
        values = ["true"] * 30 + ["resolved", "serialized", "qualified", "1"] * 3 + TEXTS
        query = urllib.parse.urlencode(
            {
                name: self.pick(values)
                for name in QUERY
                if self.is_one_in(3 if name == "permanent" else 10)
            }
        )
        context = (
            f"/contexts/{urllib.parse.quote(self.pick(['.x', '.', ':.x:', 'a:b']))}"
            if self.is_one_in(10)
            else ""
        )
        body = None
        if method in ("POST", "PUT"):
            if method == "POST":
                given = self.schema()
            elif "mode" in pattern:
                given = {"mode": self.pick(MODES)}
            else:
                given = self.settings()
            body = json.dumps(self.damaged(given) if self.is_one_in(5) else given).encode()
            if self.is_one_in(30):
                body = body[: self.rng.randrange(len(body))] + self.rng.randbytes(2)
        return (
            self.pick(["PATCH", "GET", "DELETE"]) if self.is_one_in(50) else method,
            f"{context}{path}?{query}",
            body,
        )


def connected(url: str) -> closing[http.client.HTTPConnection]:
    return closing(http.client.HTTPConnection(url.removeprefix("http://"), timeout=60))


def ask(
    connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None = None
) -> tuple[int, Any]:
    connection.request(method, path, body)
    answer = connection.getresponse()
    content = answer.read()
    assert answer.status < 500, (method, path, body, content)
    return answer.status, content if answer.status == 204 or "/schema?" in path else json.loads(
        content
    )


def everything(url: str) -> Any:
    with connected(url) as connection:
        return [
            ask(connection, "GET", path)
            for path in ("/schemas?subjectPrefix=:*:&deleted=true", "/contexts", "/config")
        ]


def fuzz(cluster: Cluster, seed: int, count: int) -> Counter[int]:
    """Return how often each status was answered."""
    generator = Generator(seed)
    statuses = Counter[int]()
    with connected(cluster.schema_registry_url) as connection:
        for _ in range(count):
            method, path, body = generator.request()
            status, answer = ask(connection, method, path, body)
            statuses[status] += 1
            if (method, status) == ("POST", 200) and "guid" in answer and "subject" not in answer:
                # These ask for another version: with its number, or with a reference to the newest
                # one, which may be in the same subject.
                marks = (f'"confluent:version": "{answer["version"] + 1}"', '"version": -1}]')
                is_new = any(mark.encode() in (body or b"") for mark in marks)
                # A repetition is refused.
                is_new |= json.loads(body or b"{}").get("version") == answer["version"]
                assert (
                    is_new
                    or ask(connection, method, path, body)[1].get("version") == answer["version"]
                ), (seed, path, body, answer)
                assert ask(connection, "GET", f"/schemas/guids/{answer['guid']}")[0] == 200, (
                    seed,
                    path,
                    body,
                    answer,
                )

    async def of_a_later_instance() -> Any:
        async with serving(cluster.bootstrap_servers) as url:
            return await asyncio.to_thread(everything, url)

    assert asyncio.run(of_a_later_instance()) == everything(cluster.schema_registry_url), seed
    return statuses


@pytest.mark.parametrize(
    "seeds",
    [
        range(1),
        pytest.param(range(1, 30), marks=pytest.mark.soak),
    ],
    ids=["few", "many"],
)
def test_random_requests(seeds: range) -> None:
    with Cluster(1) as cluster:
        for seed in seeds:
            assert {200, 404, 422} <= fuzz(cluster, seed, 300).keys()
            cluster.reset()
