"""The file of --client-config: which cluster and which user it chooses."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.properties import read_client_properties
from raftlog.clients.connection.session import Session


def written(folder: Path, text: str, name: str = "client.properties") -> Path:
    path = folder / name
    path.write_text(text)
    return path


def test_names_of_librdkafka(tmp_path: Path) -> None:
    found = read_client_properties(
        written(
            tmp_path, "metadata.broker.list=a:1\nssl.crl.location=x\nclient.id=y\n", "kcat.conf"
        )
    )
    assert found["bootstrap.servers"] == "a:1"


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("bootstrap.server=a:1", r"'bootstrap.server' \(did you mean 'bootstrap.servers'\?\)"),
        ("bootstrap_servers=a:1", "'bootstrap.servers'"),
        ("spring.kafka.bootstrap-servers=a:1", "'bootstrap.servers'"),
        ("security.protokol=SSL", "'security.protocol'"),
        ("sasl.user.name=anna", "'sasl.username'"),
        ("ssl.trustore.location=x", "'ssl.truststore.location'"),
        ('{"bootstrap.servers": "a:1"}', "not the name of a setting"),
        ("[default]\nbootstrap.servers=a:1", "not the name of a setting"),
        (
            "sasl.password=${env:PASSWORD}",
            r"\$\{env:PASSWORD\}, which Kafka's clients do not replace",
        ),
    ],
)
def test_a_misspelt_setting_never_chooses_another_cluster_or_user(
    tmp_path: Path, text: str, reason: str
) -> None:
    with pytest.raises(ClientError, match=reason):
        read_client_properties(written(tmp_path, text))


def test_other_unknown_settings_are_ignored(tmp_path: Path) -> None:
    text = (
        "bootstrap.servers=a:1\nproducer.bootstrap.servers=b:1\nacks=all\nmy.own.setting=1\n"
        "schema.registry.ssl.truststore.location=x\n"
    )
    assert read_client_properties(written(tmp_path, text))["bootstrap.servers"] == "a:1"


def test_the_protocol_of_an_address_must_be_the_one_that_is_used(tmp_path: Path) -> None:
    assert Session("PLAINTEXT://a:1,EXTERNAL://b:2").servers[0].port == 1
    with pytest.raises(
        InvalidArgument,
        match=r"SSL://a:1 needs security.protocol=SSL, but it is PLAINTEXT: with --client-config",
    ):
        _ = Session("SSL://a:1").servers
    config = written(tmp_path, "security.protocol=SSL\n")
    assert Session("SSL://a:1", config=config).servers[0].host == "a"
    with pytest.raises(
        InvalidArgument,
        match=r"PLAINTEXT://a:1 needs security.protocol=PLAINTEXT, but it is SSL: change it in",
    ):
        _ = Session("PLAINTEXT://a:1", config=config).servers


def test_a_login_without_its_semicolon_is_explained(tmp_path: Path) -> None:
    config = written(
        tmp_path,
        (
            "security.protocol=SASL_PLAINTEXT\nsasl.mechanism=PLAIN\n"
            'sasl.jaas.config=M required username="a" password="b"\n'
        ),
    )
    with pytest.raises(ClientError, match="semicolon at the end is missing"):
        _ = Session("a:1", config=config).login
