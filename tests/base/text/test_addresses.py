"""Bootstrap servers as people type them."""

from __future__ import annotations

import pytest

from raftlog.base.text.addresses import parse_servers, servers_text


@pytest.mark.parametrize(
    ("text", "servers"),
    [
        ("localhost:9092", "localhost:9092"),
        ("localhost", "localhost:9092"),
        (" a:1 , b:2,", "a:1,b:2"),
        ("PLAINTEXT://a:1, sasl_ssl://b", "a:1,b:9092"),
        ("EXTERNAL://a:1", "a:1"),
        ("[::1]:1,[::1]", "[::1]:1,[::1]:9092"),
        ("::1,fe80::1:9093,SSL://[fe80::1%eth0]:1", "[::1]:9092,[fe80::1]:9093,[fe80::1%eth0]:1"),
    ],
)
def test_addresses(text: str, servers: str) -> None:
    assert servers_text(parse_servers(text)) == servers


def test_the_protocol_of_an_address() -> None:
    assert [
        server.protocol for server in parse_servers("a,PLAINTEXT://a,ssl://a,EXTERNAL://a")
    ] == [None, "PLAINTEXT", "SSL", None]


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "no bootstrap server is given"),
        (" , ", "no bootstrap server is given"),
        ("a:1,b:", "'b:' is not HOST:PORT: the port is missing, such as b:9092"),
        ("a:70000", "70000 is no port"),
        ("a:0", "0 is no port"),
        ("a:x", "'a:x' is not HOST:PORT"),
        ("http://a:9092", "web page"),
        ("'a:1'", "without quotes"),
        ("a:1 b:2", "with commas"),
        ("a:1 # checked", "a comment needs a line of its own"),
        ("a:1;b:2", "with commas"),
        ("a:b:1", "in brackets"),
        ("a:1/x", "is not HOST:PORT"),
        ("1@a:9", "is not HOST:PORT"),
    ],
)
def test_refused_addresses(text: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        parse_servers(text)
