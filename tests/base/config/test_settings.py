"""Settings of nodes and configs of topics: accepted values and defaults."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.base.config.ignored import NAMES
from raftlog.base.config.loading import load
from raftlog.base.config.node import KEYS, Settings, key_of
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.topic import TopicConfig
from raftlog.base.config.types import (
    REQUIRED,
    ConfigKey,
    ConfigType,
    SettingKey,
    UpdateMode,
    text_of,
)
from raftlog.base.errors import ConfigError, InvalidConfig

OWN = {
    "node.id": "1",
    "controller.quorum.voters": "1@h:1",
    "listeners": "PLAINTEXT://h:2,CONTROLLER://h:1",
}


@pytest.mark.parametrize(
    ("kind", "text", "value"),
    [
        (ConfigType.BOOLEAN, " TRUE ", True),
        (ConfigType.INT, " +7", 7),
        (ConfigType.INT, "-2147483648", -(2**31)),
        (ConfigType.SHORT, "32767", 32767),
        (ConfigType.LONG, "9223372036854775807", 2**63 - 1),
        (ConfigType.DOUBLE, "5e-1", 0.5),
        (ConfigType.LIST, " a , b,", ("a", "b")),
        (ConfigType.LIST, " ", ()),
        (ConfigType.STRING, " a b ", "a b"),
        (ConfigType.STRING, "", ""),
    ],
)
def test_texts_of_each_type(kind: ConfigType, text: str, value: Any) -> None:
    assert ConfigKey(name="x", type=kind, doc="").parse(text) == value


@pytest.mark.parametrize(
    ("key", "text", "problem"),
    [
        ({"type": ConfigType.INT}, "2147483648", "Not a number of type INT"),
        ({"type": ConfigType.SHORT}, "32768", "Not a number of type SHORT"),
        ({"type": ConfigType.LONG}, "9" * 10_000, "Not a number of type LONG"),
        ({"type": ConfigType.LONG}, "1_000", "Not a number of type LONG"),
        ({"type": ConfigType.LONG}, "", "Not a number of type LONG"),
        ({"type": ConfigType.DOUBLE}, "nan", "Not a number of type DOUBLE"),
        ({"type": ConfigType.BOOLEAN}, "1", "Expected value to be either true or false"),
        ({"type": ConfigType.INT, "minimum": 3}, "2", "Value must be at least 3"),
        ({"type": ConfigType.DOUBLE, "maximum": 1}, "1.5", "Value must be no more than 1"),
        ({"type": ConfigType.LIST, "one_of": ("a", "b")}, "a,", "String must be one of: a, b"),
        ({"type": ConfigType.LIST, "one_of": ("a", "b")}, "a,a", "Values must not be duplicated"),
        (
            {
                "type": ConfigType.STRING,
                "check": lambda value: "too long" if len(value) > 1 else None,
            },
            "ab",
            "too long",
        ),
    ],
)
def test_refused_texts(key: dict[str, Any], text: str, problem: str) -> None:
    with pytest.raises(InvalidConfig) as refused:
        ConfigKey(name="x", doc="", **key).parse(text)
    message = f"Invalid value {text} for configuration x: {problem}"
    assert str(refused.value) == (message if len(message) <= 1000 else message[:999] + "…")


def test_a_sensitive_text_is_not_quoted() -> None:
    with pytest.raises(InvalidConfig, match=r"Invalid value \[hidden\] for configuration x"):
        ConfigKey(name="x", doc="", type=ConfigType.PASSWORD, check=lambda value: "no").parse(
            "secret"
        )


@given(st.sampled_from(list(KEYS.values())))
def test_defaults_are_values_of_their_type(key: SettingKey) -> None:
    if key.default not in (REQUIRED, None):
        assert key.parse(text_of(key.default) or "") == key.default


def test_the_same_settings_are_dynamic_as_in_kafka() -> None:
    """The defaults of topics, and these."""
    of_topics = {key.synonyms[0].setting for key in TOPIC_KEYS.values() if key.synonyms}
    others = {
        "max.connections",
        "max.connections.per.ip",
        "max.connections.per.ip.overrides",
        "transaction.partition.verification.enable",
        "producer.id.expiration.ms",
        "leader.replication.throttled.rate",
        "follower.replication.throttled.rate",
        "replica.alter.log.dirs.io.max.bytes.per.second",
        "cordoned.log.dirs",
        "errors.deadletterqueue.group.enable",
        "log.scrub.interval.ms",  # Kafka has no scrub.
        "log.scrub.bytes.per.second",
        "log.validate.all.batches",  # Kafka always does.
        "group.consumer.assignment.interval.ms",
        "group.streams.assignment.interval.ms",
        "archive.history.ms",
        "auto.replication.factor",
        "early.acks.enable",
        "group.share.auto.offset.reset",
        "group.share.isolation.level",
        "group.share.dead.letters.enable",
        "log.dir.min.free.bytes",
        "remote.fetch.max.wait.ms",
        "remote.list.offsets.request.timeout.ms",
        "remote.log.manager.copy.max.bytes.per.second",
        "remote.log.manager.fetch.max.bytes.per.second",
        "vanished.broker.redirect.enable",
        *(
            "archive.claim",
            "archive.deleted.topics.retention.ms",
            "archive.exclude.topics",
            "archive.interval.ms",
            "archive.schemas.topics",
        ),
    }
    # It is raftlog's own, and a rehearsal must not begin to write while it runs.
    of_topics.remove("archive.read.only")
    dynamic = {name for name, key in KEYS.items() if key.mode is not UpdateMode.READ_ONLY}
    assert (
        {
            name
            for name in dynamic - others
            if not name.startswith(("log.cleaner.", "ssl.", "sasl.", "schema.registry."))
        }
        <= of_topics
        <= dynamic
    )


@pytest.mark.parametrize(
    ("given", "name", "value"),
    [
        ({}, "retention.ms", -1),
        ({"log.retention.hours": "2"}, "retention.ms", 7_200_000),
        ({"log.retention.hours": "2", "log.retention.minutes": "3"}, "retention.ms", 180_000),
        ({"log.retention.minutes": "3", "log.retention.ms": "4"}, "retention.ms", 4),
        ({"log.retention.minutes": "-1"}, "retention.ms", -1),
        ({"log.roll.hours": "1"}, "segment.ms", 3_600_000),
        ({"log.roll.jitter.hours": "1"}, "segment.jitter.ms", 3_600_000),
        ({"log.flush.scheduler.interval.ms": "9"}, "flush.ms", 9),
        ({"log.flush.scheduler.interval.ms": "9", "log.flush.interval.ms": "8"}, "flush.ms", 8),
    ],
)
def test_a_topics_defaults_in_other_units(given: dict[str, str], name: str, value: int) -> None:
    config = TopicConfig.resolve(load(overrides={**OWN, **given}), {})
    assert getattr(config, TOPIC_KEYS[name].field) == value


def test_invalid_topic_overrides_are_ignored() -> None:
    config = TopicConfig.resolve(
        load(overrides=OWN), {"no.such": "1", "retention.ms": "x", "segment.ms": "7"}
    )
    assert (config.retention_ms, config.segment_ms) == (-1, 7)


def test_all_unknown_settings_are_named_in_one_line() -> None:
    with pytest.raises(
        ConfigError,
        match=(
            r"^unknown settings 'num\.iothreads' \(did you mean 'num\.io\.threads'\?\), "
            r"'no\.such'$"
        ),
    ):
        load("num.iothreads=8\nnum.partitions=x\nno.such=3\nnum.io.threads=3", overrides=OWN)


def test_kafkas_settings_without_an_effect_are_accepted_from_every_source() -> None:
    settings = load(
        "num.io.threads=8",
        environ={"RAFTLOG_SASL_LOGIN_CLASS": "x"},
        overrides={**OWN, "listener.name.a.plain.sasl.login.class": "y"},
    )
    assert settings.ignored == {
        "num.io.threads": "8",
        "sasl.login.class": "x",
        "listener.name.a.plain.sasl.login.class": "y",
    }
    assert not NAMES.keys() & KEYS.keys()


@pytest.mark.parametrize(
    ("name", "mode", "is_sensitive"),
    [
        ("num.io.threads", UpdateMode.CLUSTER_WIDE, False),
        ("queued.max.requests", UpdateMode.READ_ONLY, False),
        ("sasl.oauthbearer.assertion.private.key.passphrase", UpdateMode.READ_ONLY, True),
        ("listener.name.external.sasl.kerberos.service.name", UpdateMode.CLUSTER_WIDE, False),
    ],
)
def test_keys_of_settings_without_an_effect(
    name: str, mode: UpdateMode, is_sensitive: bool
) -> None:
    key = key_of(name)
    assert key is not None
    assert (key.name, key.mode, key.is_sensitive) == (name, mode, is_sensitive)
    assert key_of(f"{name}.x") is None


def test_only_known_directories_can_be_cordoned() -> None:
    assert load("log.dirs=a,b\ncordoned.log.dirs=b", overrides=OWN).is_cordoned("b")
    assert load("log.dirs=a,b\ncordoned.log.dirs=*", overrides=OWN).is_cordoned("a")
    for wrong in ("c", "a,*"):
        with pytest.raises(ConfigError, match="cordoned"):
            load(f"log.dirs=a,b\ncordoned.log.dirs={wrong}", overrides=OWN)


def test_log_dir_is_used_if_log_dirs_is_unset() -> None:
    assert load("log.dir=one", overrides=OWN).data_directory == "one"
    assert load("log.dir=one\nlog.dirs=other", overrides=OWN).data_directory == "other"


def test_the_security_protocol_of_a_listener() -> None:
    """Kafka's own server.properties maps the names of all protocols."""
    settings = load(
        "listener.security.protocol.map=CONTROLLER:SSL,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL",
        overrides=OWN,
    )
    assert [
        settings.protocol_of(name).name for name in ("CONTROLLER", "PLAINTEXT", "SSL", "OTHER")
    ] == ["SSL", "PLAINTEXT", "SSL", "PLAINTEXT"]
    with pytest.raises(
        ConfigError, match="'TLS' is not one of PLAINTEXT, SSL, SASL_PLAINTEXT, SASL_SSL"
    ):
        load("listener.security.protocol.map=PLAINTEXT:TLS", overrides=OWN)
    assert (
        load(
            "security.inter.broker.protocol=SSL",
            overrides=OWN | {"listeners": "SSL://h:2,CONTROLLER://h:1"},
        ).inter_broker_listener_name
        == "SSL"
    )


def test_settings_of_one_listener() -> None:
    settings = load(
        "ssl.client.auth=requested\nlistener.name.outside.ssl.client.auth=required\n"
        "listener.name.outside.max.connections=7",
        overrides=OWN,
    )
    assert (
        settings.for_listener("OUTSIDE").ssl_client_auth,
        settings.for_listener("OUTSIDE").max_connections,
    ) == ("required", 7)
    assert settings.for_listener("OTHER") == settings
    key = key_of("listener.name.outside.ssl.keystore.password")
    assert key is not None
    assert key.is_sensitive
    assert key.mode is UpdateMode.PER_BROKER
    with pytest.raises(
        ConfigError, match=r"Invalid value x for configuration listener\.name\.a\.ssl\.client\.auth"
    ):
        load("listener.name.a.ssl.client.auth=x", overrides=OWN)
    with pytest.raises(ConfigError, match="unknown setting"):
        load("listener.name.a.num.partitions=1", overrides=OWN)


def test_explicitly_set_values_are_known() -> None:
    settings = load("num.partitions=1", overrides=OWN)
    assert settings.given == {*OWN, "num.partitions"}
    assert settings == Settings(
        node_id=1,
        controller_quorum_voters=("1@h:1",),
        listeners=("PLAINTEXT://h:2", "CONTROLLER://h:1"),
    )


def test_former_settings_of_kafka_are_ignored() -> None:
    text = (
        "zookeeper.connect=h:1\nzookeeper.clientCnxnSocket=x\ninter.broker.protocol.version=3.5\n"
        "host.name=h\nport=1\npassword.encoder.secret=x"
    )
    settings = load(text, overrides=OWN)
    assert sorted(settings.ignored) == sorted(line.partition("=")[0] for line in text.split("\n"))
    key = key_of("password.encoder.secret")
    assert key is not None
    assert key.is_sensitive


def test_settings_with_units() -> None:
    settings = load("log.retention.ms=7d\nlog.segment.bytes=64 MiB", overrides=OWN)
    assert (settings.log_retention_ms, settings.log_segment_bytes) == (604_800_000, 2**26)
    with pytest.raises(
        ConfigError,
        match=r"setting 'log\.segment\.bytes': '64MB' may be 64000000 or 67108864 bytes",
    ):
        load("log.segment.bytes=64MB", overrides=OWN)


def test_placeholders_for_config_providers() -> None:
    settings = load("broker.rack=${env:RACK}\nssl.key.password=$x{y}", overrides=OWN)
    assert settings.broker_rack == "${env:RACK}", (
        "Kafka does not replace it either without a provider"
    )
    assert list(settings.placeholders()) == [("broker.rack", "${env:RACK}")]
    with pytest.raises(
        ConfigError, match=r"config providers are not supported: .* RAFTLOG_SSL_KEY_PASSWORD"
    ):
        load("config.providers=env\nconfig.providers.env.class=x", overrides=OWN)


def test_a_misspelt_variable() -> None:
    with pytest.raises(
        ConfigError,
        match=r"RAFTLOG_NUM_PARTITION is not a setting \(did you mean RAFTLOG_NUM_PARTITIONS\?\)",
    ):
        load(overrides=OWN, environ={"RAFTLOG_NUM_PARTITION": "3"})


def test_settings_are_equal_if_the_values_of_all_their_parts_are():
    default = load("", overrides=OWN)
    assert default == load("", overrides=OWN | {"num.partitions": str(default.num_partitions)})
    assert default != load("", overrides=OWN | {"num.partitions": "99"})
    assert default != load("", overrides=OWN | {"group.streams.max.size": "99"})


def test_printed_settings_have_no_password():
    printed = repr(load("", overrides=OWN | {"ssl.key.password": "hunter2"}))
    assert "node_id=1" in printed
    assert "hunter2" not in printed
