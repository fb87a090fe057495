"""Real clients with TLS and each way to log in: each writes one record and reads it.

Kafka's tools need its jars in KAFKA_CLASSPATH.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import ssl
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import aiokafka
import confluent_kafka
import kafka
import pytest
from aiokafka.abc import AbstractTokenProvider
from confluent_kafka.admin import (
    AdminClient,
    AlterConfigOpType,
    ConfigEntry,
    ConfigResource,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialUpsertion,
)
from joserfc import jwt
from joserfc.jwk import KeySet, RSAKey

from raftlog.base.errors import RaftlogError
from raftlog.ops.local.security.authority import Authority
from raftlog.testing import Cluster, Snapshot
from tests.kafka_node import JAVA

TIMEOUT_S = 120.0
PASSWORD = "anna's secret"
# SASLprep, which Kafka does not use, would change or refuse them.
ODD_NAME = "x²😀ﬁ"
ODD_PASSWORD = "Å²\u00ad 😀"
JAAS = (
    f'Module required username="node" password="node" user_node="node" user_anna="{PASSWORD}" '
    f'user_{ODD_NAME}="{ODD_PASSWORD}";'
)
LOGINS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")


class Safe(NamedTuple):
    cluster: Cluster
    ca: Path
    token: str


@pytest.fixture(scope="module")
def safe(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Safe]:
    """A node with TLS and SASL on its client listener."""
    directory = tmp_path_factory.mktemp("safe")
    authority = Authority.create("test")
    key = RSAKey.generate_key(2048, {"kid": "1"}, auto_kid=False)
    (directory / "ca.pem").write_text(authority.certificate)
    (directory / "node.pem").write_text(authority.issue("node", ("127.0.0.1",)))
    (directory / "keys.json").write_text(json.dumps(KeySet([key]).as_dict(private=False)))
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SASL_SSL,CONTROLLER:PLAINTEXT",
        "ssl.keystore.location": directory / "node.pem",
        "ssl.truststore.location": directory / "ca.pem",
        "sasl.enabled.mechanisms": ",".join(LOGINS),
        "sasl.mechanism.inter.broker.protocol": "PLAIN",
        "sasl.jaas.config": JAAS,
        "sasl.oauthbearer.jwks.endpoint.url": (directory / "keys.json").as_uri(),
        "sasl.oauthbearer.expected.issuer": "test",
        "sasl.oauthbearer.expected.audience": "kafka",
        "delegation.token.secret.key": "secret",
    }
    claims = {"sub": "anna", "iss": "test", "aud": "kafka", "exp": int(time.time()) + 3600}
    with Cluster(1, settings) as cluster:
        found = Safe(
            cluster, directory / "ca.pem", jwt.encode({"alg": "RS256", "kid": "1"}, claims, key)
        )
        changes = [
            UserScramCredentialUpsertion(
                "anna", ScramCredentialInfo(mechanism, 4096), PASSWORD.encode()
            )
            for mechanism in (ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512)
        ]
        admin = AdminClient(librdkafka(found, "PLAIN"))
        for change in changes:  # Kafka takes only one change of a user per request.
            admin.alter_user_scram_credentials([change])["anna"].result(TIMEOUT_S)
        salt = b"salt"
        odd = UserScramCredentialUpsertion(
            ODD_NAME,
            ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 4096),
            ODD_PASSWORD.encode(),
            salt,
        )
        admin.alter_user_scram_credentials([odd])[ODD_NAME].result(TIMEOUT_S)
        yield found


def librdkafka(safe: Safe, mechanism: str) -> dict[str, Any]:
    login = {"sasl.username": "anna", "sasl.password": PASSWORD}
    if mechanism == "OAUTHBEARER":
        login = {"oauth_cb": lambda _config: (safe.token, time.time() + 3600)}
    servers = {
        "bootstrap.servers": safe.cluster.bootstrap_servers,
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(safe.ca),
    }
    return {**servers, "sasl.mechanism": mechanism, **login}


def in_python(safe: Safe, mechanism: str) -> dict[str, Any]:
    """The settings that aiokafka and kafka-python have in common."""
    return {
        "bootstrap_servers": safe.cluster.bootstrap_servers,
        "security_protocol": "SASL_SSL",
        "ssl_context": ssl.create_default_context(cafile=str(safe.ca)),
        "sasl_mechanism": mechanism,
        "sasl_plain_username": "anna",
        "sasl_plain_password": PASSWORD,
    }


class Token(AbstractTokenProvider):  # type: ignore[misc]
    def __init__(self, token: str) -> None:
        self._token = token

    async def token(self) -> str:
        return self._token


@pytest.mark.parametrize("mechanism", LOGINS)
def test_librdkafka(safe: Safe, mechanism: str) -> None:
    topic = f"librdkafka-{mechanism}"
    producer = confluent_kafka.Producer(librdkafka(safe, mechanism))
    producer.produce(topic, b"tea")
    assert producer.flush(TIMEOUT_S) == 0
    consumer = confluent_kafka.Consumer(
        librdkafka(safe, mechanism) | {"group.id": topic, "auto.offset.reset": "earliest"}
    )
    consumer.subscribe([topic])
    record = consumer.poll(TIMEOUT_S)
    assert record is not None
    assert record.value() == b"tea", record.error()
    consumer.close()


@pytest.mark.parametrize("mechanism", LOGINS)
def test_aiokafka(safe: Safe, mechanism: str) -> None:
    async def main() -> None:
        topic = f"aiokafka-{mechanism}"
        settings: Mapping[str, Any] = in_python(safe, mechanism) | {
            "sasl_oauth_token_provider": Token(safe.token)
        }
        async with aiokafka.AIOKafkaProducer(**settings) as producer:
            await producer.send_and_wait(topic, b"tea")
        async with aiokafka.AIOKafkaConsumer(
            topic, auto_offset_reset="earliest", **settings
        ) as consumer:
            assert (await asyncio.wait_for(consumer.getone(), TIMEOUT_S)).value == b"tea"

    asyncio.run(main())


@pytest.mark.parametrize(
    "mechanism", [mechanism for mechanism in LOGINS if mechanism != "OAUTHBEARER"]
)
def test_kafka_python(safe: Safe, mechanism: str) -> None:
    topic = f"kafka-python-{mechanism}"
    producer = kafka.KafkaProducer(**in_python(safe, mechanism))
    producer.send(topic, b"tea").get(TIMEOUT_S)
    producer.close()
    consumer = kafka.KafkaConsumer(
        topic, auto_offset_reset="earliest", **in_python(safe, mechanism)
    )
    assert next(iter(consumer)).value == b"tea"
    consumer.close()


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256"])
def test_names_and_passwords_that_other_protocols_would_normalize(
    safe: Safe, mechanism: str
) -> None:
    native = {
        **librdkafka(safe, mechanism),
        "sasl.username": ODD_NAME,
        "sasl.password": ODD_PASSWORD,
    }
    confluent_kafka.Producer(native).list_topics(timeout=TIMEOUT_S)
    python = {
        **in_python(safe, mechanism),
        "sasl_plain_username": ODD_NAME,
        "sasl_plain_password": ODD_PASSWORD,
    }
    consumer = kafka.KafkaConsumer(**python)
    consumer.topics()
    consumer.close()

    async def main() -> None:
        async with aiokafka.AIOKafkaProducer(**python):
            pass

    asyncio.run(main())


def alter(safe: Safe, name: str, value: str) -> None:
    """Change a setting of the node. Raises KafkaException."""
    change = ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET)
    admin = AdminClient(librdkafka(safe, "PLAIN"))
    for done in admin.incremental_alter_configs(
        [ConfigResource(ResourceType.BROKER, "1", incremental_configs=[change])]
    ).values():
        done.result(TIMEOUT_S)


def test_a_change_of_another_setting_keeps_the_keys_of_the_identity_provider(safe: Safe) -> None:
    keys = safe.ca.with_name("keys.json")
    confluent_kafka.Producer(librdkafka(safe, "OAUTHBEARER")).list_topics(timeout=TIMEOUT_S)
    keys.rename(keys.with_name("away"))
    try:
        alter(safe, "message.max.bytes", "1048600")
        confluent_kafka.Producer(librdkafka(safe, "OAUTHBEARER")).list_topics(timeout=TIMEOUT_S)
    finally:
        keys.with_name("away").rename(keys)


def test_certificates_and_mechanisms_that_the_node_cant_use_are_refused(safe: Safe) -> None:
    for name, value, problem in (
        (
            "ssl.keystore.location",
            "/no/such",
            "listener PLAINTEXT: can't read /no/such: No such file or directory",
        ),
        (
            "listener.name.plaintext.ssl.truststore.location",
            str(safe.ca.with_name("keys.json")),
            "keys.json as a PKCS12 keystore",
        ),
        (
            "sasl.enabled.mechanisms",
            "GSSAPI",
            "listener PLAINTEXT: 'sasl.enabled.mechanisms' must name some of PLAIN",
        ),
    ):
        with pytest.raises(confluent_kafka.KafkaException) as refused:
            alter(safe, name, value)
        assert refused.value.args[0].code() == confluent_kafka.KafkaError.INVALID_REQUEST
        assert problem in refused.value.args[0].str()
    alter(safe, "ssl.truststore.location", str(safe.ca))


def java(safe: Safe, tool: str, mechanism: str, *arguments: str) -> str:
    """Run one of Kafka's tools and return its output."""
    classpath = os.environ.get("KAFKA_CLASSPATH")
    if not classpath or shutil.which("java") is None:
        pytest.skip("Kafka's tools need java and KAFKA_CLASSPATH")
    module = {
        "PLAIN": "plain.PlainLoginModule",
        "OAUTHBEARER": "oauthbearer.OAuthBearerLoginModule",
    }.get(mechanism, "scram.ScramLoginModule")
    token = safe.ca.with_name("token")
    token.write_text(safe.token)
    login = {"username": "anna", "password": PASSWORD} if mechanism != "OAUTHBEARER" else {}
    settings = {
        "security.protocol": "SASL_SSL",
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": str(safe.ca),
        "sasl.mechanism": mechanism,
        "sasl.jaas.config": f"org.apache.kafka.common.security.{module} required "
        + " ".join(f'{k}="{v}"' for k, v in login.items())
        + ";",
    }
    if mechanism == "OAUTHBEARER":
        settings["sasl.login.callback.handler.class"] = (
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler"
        )
        settings["sasl.oauthbearer.token.endpoint.url"] = token.as_uri()
    config = safe.ca.with_name(f"{mechanism}.properties")
    config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    allowed = [
        f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={token.as_uri()}",
        f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.files={token}",
    ]
    command = [
        *JAVA,
        *allowed,
        "-cp",
        classpath,
        f"org.apache.kafka.tools.{tool}",
        "--bootstrap-server",
        safe.cluster.bootstrap_servers,
    ]
    done = subprocess.run(
        [*command, "--command-config", str(config), *arguments],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    "mechanism",
    # The two kinds of SCRAM differ only in their hash, and the other clients use both.
    [pytest.param(each, marks=[pytest.mark.soak] if "256" in each else []) for each in LOGINS],
)
def test_java(safe: Safe, mechanism: str) -> None:
    output = java(safe, "TopicCommand", mechanism, "--create", "--topic", f"java-{mechanism}")
    assert f"Created topic java-{mechanism}" in output
    if mechanism == "PLAIN":  # Each tool is a new JVM, and the list does not depend on the login.
        assert "java-PLAIN" in java(safe, "TopicCommand", mechanism, "--list")


@pytest.mark.long
def test_kafkas_tools_for_users_and_tokens(safe: Safe) -> None:
    user = ("--entity-type", "users", "--entity-name", "bert")
    java(
        safe,
        "ConfigCommand",
        "PLAIN",
        "--alter",
        "--add-config",
        "SCRAM-SHA-512=[iterations=8192,password=b]",
        *user,
    )
    assert "SCRAM-SHA-512=iterations=8192" in java(
        safe, "ConfigCommand", "PLAIN", "--describe", *user
    )
    created = java(
        safe, "DelegationTokenCommand", "PLAIN", "--create", "--max-life-time-period", "-1"
    )
    code = created.split("User:anna")[0].split()[-1]
    assert "User:anna" in java(
        safe, "DelegationTokenCommand", "PLAIN", "--describe", "--owner-principal", "User:anna"
    )
    java(
        safe,
        "DelegationTokenCommand",
        "PLAIN",
        "--expire",
        "--expiry-time-period",
        "-1",
        "--hmac",
        code,
    )
    assert "Total number of tokens : 0" in java(
        safe, "DelegationTokenCommand", "PLAIN", "--describe"
    )


def test_client_certificates(tmp_path: Path) -> None:
    """Clients, brokers and controllers all have to show a certificate."""
    authority = Authority.create("test")
    (tmp_path / "ca.pem").write_text(authority.certificate)
    for name in ("node", "anna"):
        (tmp_path / f"{name}.pem").write_text(authority.issue(name, ("127.0.0.1",)))
    settings = {
        "listener.security.protocol.map": "PLAINTEXT:SSL,CONTROLLER:SSL",
        "ssl.client.auth": "required",
        "ssl.keystore.location": tmp_path / "node.pem",
        "ssl.truststore.location": tmp_path / "ca.pem",
    }
    own = str(tmp_path / "anna.pem")
    context = ssl.create_default_context(cafile=str(tmp_path / "ca.pem"))
    context.load_cert_chain(own)
    with Cluster(3, settings) as cluster:
        native = {
            "bootstrap.servers": cluster.bootstrap_servers,
            "security.protocol": "SSL",
            "ssl.ca.location": str(tmp_path / "ca.pem"),
        }
        producer = confluent_kafka.Producer(
            {**native, "ssl.certificate.location": own, "ssl.key.location": own}
        )
        producer.produce("orders", b"tea")
        assert producer.flush(TIMEOUT_S) == 0
        consumer = kafka.KafkaConsumer(
            "orders",
            auto_offset_reset="earliest",
            bootstrap_servers=cluster.bootstrap_servers,
            security_protocol="SSL",
            ssl_context=context,
        )
        assert next(iter(consumer)).value == b"tea"
        consumer.close()
        errors: list[Any] = []
        stranger = confluent_kafka.Producer({**native, "error_cb": errors.append})
        while not errors:
            stranger.poll(0.1)
        assert "certificate required" in str(errors[0])


def test_a_snapshot_is_made_with_a_login(safe: Safe) -> None:
    safe.cluster.create_topic("prepared")
    settings = librdkafka(safe, "SCRAM-SHA-512")
    copied = Snapshot.of(
        safe.cluster.bootstrap_servers, topics=["prepared"], client_settings=settings
    )
    assert copied.content == safe.cluster.snapshot("prepared").content
    with pytest.raises(RaftlogError, match="the login as 'anna' failed"):
        Snapshot.of(
            safe.cluster.bootstrap_servers, client_settings={**settings, "sasl.password": "wrong"}
        )
