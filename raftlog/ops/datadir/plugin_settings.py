"""Translates between the archive's settings and those of Aiven's tiered storage plugin for Kafka.

`migration.py` uses it for both directions.

Source: the plugin's `docs/configs.rst`; Kafka's RemoteLogManagerConfig and
TopicBasedRemoteLogMetadataManagerConfig.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.config.archive_url import parse_url
from raftlog.base.config.node import KEYS, Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.text.shell import shell_command
from raftlog.node.core.archive.objects import PLUGIN_CHUNK_BYTES
from raftlog.node.core.metadata.image import MetadataImage

_AIVEN: Final = "io.aiven.kafka.tieredstorage"
PLUGIN: Final = f"{_AIVEN}.RemoteStorageManager"
DIRECTORY_BACKEND: Final = f"{_AIVEN}.storage.filesystem.FileSystemStorage"
S3_BACKEND: Final = f"{_AIVEN}.storage.s3.S3Storage"
METADATA_MANAGER: Final = (
    "org.apache.kafka.server.log.remote.metadata.storage.TopicBasedRemoteLogMetadataManager"
)
PARTITION_COUNT: Final = "rlmm.config.remote.log.metadata.topic.num.partitions"
KAFKAS_PARTITION_COUNT: Final = 50

_URL: Final = "archive.url"
_ENABLE: Final = "remote.log.storage.system.enable"
_PLUGIN_CLASS: Final = "remote.log.storage.manager.class.name"
_MANAGER_CLASS: Final = "remote.log.metadata.manager.class.name"
_LISTENER: Final = "remote.log.metadata.manager.listener.name"
_OF_PLUGIN: Final = "rsm.config."
_OF_MANAGER: Final = "rlmm.config."
_OF_CLIENT: Final = f"{_OF_MANAGER}remote.log.metadata.common.client."
_CLIENTS_HAVE: Final = ("ssl.", "sasl.jaas.config", "sasl.login.", "sasl.oauthbearer.")
_ONLY_SERVERS_HAVE: Final = ("ssl.client.auth", "ssl.principal.mapping.rules")
_CREDENTIALS: Final = "archive.s3.credentials"
_BUCKET_IN_HOST: Final = "archive.s3.bucket.in.host"
_KEY_ID: Final = "archive.s3.access.key.id"
_S3_NAMES: Final[Mapping[str, str]] = {
    "archive.s3.endpoint": "storage.s3.endpoint.url",
    "archive.s3.region": "storage.s3.region",
    _KEY_ID: "storage.aws.access.key.id",
    "archive.s3.secret.access.key": "storage.aws.secret.access.key",
}
_PROVIDER: Final = "storage.aws.credentials.provider.class"
_PROVIDERS: Final[Mapping[str, str]] = {
    "environment": "software.amazon.awssdk.auth.credentials.EnvironmentVariableCredentialsProvider",
    "anonymous": "software.amazon.awssdk.auth.credentials.AnonymousCredentialsProvider",
}
TRANSLATED: Final = frozenset(
    {_URL, "archive.cache.bytes", _CREDENTIALS, _BUCKET_IN_HOST, *_S3_NAMES}
)
_UNREADABLE: Final[Mapping[str, str]] = {
    "compression.enabled": "compresses",
    "encryption.enabled": "encrypts",
}
_KEEPING: Final = ("cleanup.policy=delete", "retention.ms=-1", "retention.bytes=-1")
_TOPIC_CHARACTERS_MAX: Final = 232  # With its id, it fills the 255 bytes of a folder's name.
_COPY_FIRST: Final = (
    "copy the tiered topics to topics without remote.storage.enable, "
    "and turn off tiered storage in Kafka"
)


@dataclass(slots=True)
class Translation:
    """All settings of a node after the translation, and what the operator must know."""

    settings: dict[str, str]
    notes: list[str] = field(default_factory=list)
    obstacles: list[str] = field(default_factory=list)


def for_kafka(
    converted: Mapping[str, str], settings: Settings, image: MetadataImage
) -> Translation:
    """Add the plugin to `converted`, which are Kafka's other settings for this node."""
    if not settings.archive_url:
        return Translation(
            dict(converted), obstacles=_without_archive(settings, image, lacking=_URL)
        )

    backend = _backend(settings)
    plugin = backend.settings | {
        "chunk.size": str(PLUGIN_CHUNK_BYTES),
        # Without a cache, each fetch loads a whole chunk.
        "fetch.chunk.cache.class": f"{_AIVEN}.fetch.cache.MemoryChunkCache",
        "fetch.chunk.cache.size": str(settings.archive_cache_bytes),
        "fetch.chunk.cache.prefetch.max.size": str(settings.archive_cache_bytes // 4),
    }
    count = _partition_count(image) or settings.rlmm_config_remote_log_metadata_topic_num_partitions
    added = {
        _ENABLE: "true",
        _PLUGIN_CLASS: PLUGIN,
        _MANAGER_CLASS: METADATA_MANAGER,
        PARTITION_COUNT: str(count),
    }
    added |= {_OF_PLUGIN + name: value for name, value in plugin.items()}
    client = _client(converted, settings) if settings.is_broker else {}
    result = Translation({**converted, **added, **client})

    result.notes += [
        *backend.notes,
        (
            "Kafka needs Aiven's tiered storage plugin on its class path: "
            "see `raftlog docs archive-reference`"
        ),
        (
            "Kafka continues the tiered topics, but makes no backup: "
            "`raftlog restore` must not be used until raftlog runs this cluster again"
        ),
    ]
    if _partition_count(image) is None and not settings.is_controller:
        result.notes.append(
            f"this node does not know {REMOTE_METADATA_TOPIC}: "
            f"check that {PARTITION_COUNT}={count} is what the controllers get"
        )

    if settings.archive_read_only:
        result.obstacles.append(
            "the node has archive.read.only=true, "
            "but Kafka would write to the archive and delete from it"
        )
    if backend.settings["storage.backend.class"] == DIRECTORY_BACKEND:
        for name in _tiered_topics(image):
            if len(name) > _TOPIC_CHARACTERS_MAX:
                problem = (
                    "in a directory, the plugin can't read a tiered topic whose name has more "
                    f"than {_TOPIC_CHARACTERS_MAX} characters"
                )
                result.obstacles.append(
                    f"{problem}: copy {name} to a topic with a shorter name, and delete it"
                )
    return result


def _backend(settings: Settings) -> Translation:
    """Return the plugin's settings for the archive's directory or bucket, without their prefix."""
    place = parse_url(settings.archive_url)
    if isinstance(place, str):
        return Translation({"storage.backend.class": DIRECTORY_BACKEND, "storage.root": place})

    if settings.archive_s3_bucket_in_host:
        path_style = "false"
    else:
        path_style = "true" if settings.archive_s3_endpoint else ""
    found = {
        "storage.backend.class": S3_BACKEND,
        "storage.s3.bucket.name": place.name,
        "key.prefix": place.prefix and f"{place.prefix}/",
        **{theirs: getattr(settings, KEYS[ours].field) for ours, theirs in _S3_NAMES.items()},
        "storage.s3.region": settings.archive_s3_region or "us-east-1",
        "storage.s3.path.style.access.enabled": path_style,
        _PROVIDER: _PROVIDERS.get(settings.archive_s3_credentials or ""),
    }
    result = Translation({name: value for name, value in found.items() if value})

    if not (settings.archive_s3_access_key_id or _PROVIDER in result.settings):
        result.notes.append(
            "the plugin will look for credentials in the environment, in the user's files, "
            "and at the cloud's metadata address"
        )
    if settings.archive_s3_credentials == "environment" and not (
        settings.archive_s3_endpoint and settings.archive_s3_region
    ):
        result.notes.append(
            "if the server or the region of the bucket comes from a variable, "
            "set archive.s3.endpoint and .region, and repeat this"
        )
    if settings.archive_s3_ca_location:
        result.notes.append(
            "the plugin trusts what Java trusts: "
            f"add {settings.archive_s3_ca_location} to the truststore of the JVM"
        )
    return result


def _client(converted: Mapping[str, str], settings: Settings) -> dict[str, str]:
    """Return the settings of the clients with which Kafka accesses `__remote_log_metadata`.

    These are ordinary clients, which inherit no login from the broker.
    """
    listener = settings.inter_broker_listener_name
    mechanism = settings.sasl_mechanism_inter_broker_protocol
    protocol = settings.protocol_of(listener)
    client = {}
    for endpoint in settings.advertised_endpoints:
        # Kafka would use the listener's own address, which the certificate may lack.
        if endpoint.listener == listener and endpoint.host:
            _, _, address = str(endpoint).partition("://")
            client["bootstrap.servers"] = address

    # A setting with a more specific prefix comes later, and so overrides the others.
    for prefix in (
        "",
        f"listener.name.{listener}.".lower(),
        f"listener.name.{listener}.{mechanism}.".lower(),
    ):
        for full_name, value in converted.items():
            if not full_name.startswith(prefix):
                continue
            name = full_name.removeprefix(prefix)
            is_used = protocol.has_tls if name.startswith("ssl.") else protocol.has_sasl
            if is_used and name.startswith(_CLIENTS_HAVE) and name not in _ONLY_SERVERS_HAVE:
                client[name] = value
    if protocol.has_sasl:
        client["sasl.mechanism"] = mechanism
    return {_LISTENER: listener} | {_OF_CLIENT + name: value for name, value in client.items()}


def for_raftlog(texts: Mapping[str, str]) -> Translation:
    """Replace the plugin's settings by those of the archive.

    Settings of the plugin that raftlog does not use are left in place.
    """
    if texts.get(_ENABLE, "").strip().lower() != "true":
        return Translation(dict(texts))
    rest = dict(texts)
    of_plugin = rest.pop("remote.log.storage.manager.impl.prefix", _OF_PLUGIN).strip()
    _normalize_manager_prefix(rest)
    rest.setdefault(PARTITION_COUNT, str(KAFKAS_PARTITION_COUNT))
    del rest[_ENABLE]
    rest.pop(_LISTENER, None)
    result = Translation(rest)

    def take(name: str) -> str:
        """Remove a setting of the plugin, and return its value."""
        return rest.pop(of_plugin + name, "").strip()

    if (manager := rest.pop(_MANAGER_CLASS, METADATA_MANAGER).strip()) != METADATA_MANAGER:
        result.obstacles.append(
            f"{_MANAGER_CLASS} is {manager}, "
            f"but raftlog finds remote segments only in {REMOTE_METADATA_TOPIC}: {_COPY_FIRST}"
        )

    plugin = rest.pop(_PLUGIN_CLASS, "").strip()
    backend = take("storage.backend.class")
    prefix = take("key.prefix")
    if plugin in ("", PLUGIN) and not backend and "broker" not in texts.get("process.roles", ""):
        return result  # A controller needs no archive.
    if plugin != PLUGIN:
        result.obstacles.append(
            f"{_PLUGIN_CLASS} is {plugin or 'missing'}, "
            f"but raftlog reads only the objects of {PLUGIN}: {_COPY_FIRST}"
        )
    elif prefix and not prefix.endswith("/"):
        result.obstacles.append(
            f"{of_plugin}key.prefix={prefix} does not end with /, but an archive is a folder: "
            "move the objects, and change it"
        )
    elif backend == DIRECTORY_BACKEND:
        rest[_URL] = os.path.normpath(os.path.join(take("storage.root"), prefix))
    elif backend == S3_BACKEND:
        rest[_URL] = f"s3://{take('storage.s3.bucket.name')}/{prefix}".rstrip("/")
        result.obstacles += _take_s3(rest, take)
    else:
        result.obstacles.append(
            f"{of_plugin}storage.backend.class is {backend or 'missing'}, "
            "but an archive is a directory or in S3: move the objects"
        )

    result.obstacles += _take_formats(take, of_plugin)
    take("chunk.size")  # raftlog reads segments of any chunk size.
    return result


def _normalize_manager_prefix(rest: dict[str, str]) -> None:
    """Rename the metadata manager's settings from a custom prefix to the default prefix."""
    of_manager = rest.pop("remote.log.metadata.manager.impl.prefix", _OF_MANAGER).strip()
    for name in KEYS:
        if not name.startswith(_OF_MANAGER):
            continue
        theirs = of_manager + name.removeprefix(_OF_MANAGER)
        if theirs != name and theirs in rest:
            rest[name] = rest.pop(theirs)


def _take_formats(take: Callable[[str], str], of_plugin: str) -> list[str]:
    """Return an obstacle for each setting with which the plugin transforms segments."""
    obstacles = []
    for name, verb in _UNREADABLE.items():
        if take(name).lower() not in ("", "false"):
            obstacles.append(
                f"the plugin {verb} segments ({of_plugin}{name}), which raftlog can't read: "
                f"{_COPY_FIRST}"
            )
    if take("segment.format").lower() not in ("", "kafka"):
        obstacles.append(
            f"the plugin converts segments ({of_plugin}segment.format), which raftlog can't read: "
            f"{_COPY_FIRST}"
        )
    return obstacles


def _take_s3(rest: dict[str, str], take: Callable[[str], str]) -> list[str]:
    """Translate the S3 endpoint and the credentials into `rest`. Return the obstacles.

    Kafka ignores raftlog's settings, so its file may have them already. Those take precedence.
    """
    found = {ours: value for ours, theirs in _S3_NAMES.items() if (value := take(theirs))}
    provider = take(_PROVIDER)
    is_temporary = bool(take("storage.aws.session.token"))
    if take("storage.s3.path.style.access.enabled").lower() == "false":
        found[_BUCKET_IN_HOST] = "true"
    if is_temporary or _CREDENTIALS in rest:
        found = {
            name: value
            for name, value in found.items()
            if not name.startswith(("archive.s3.access", "archive.s3.secret"))
        }
    for source, name in _PROVIDERS.items():
        if name == provider and _KEY_ID not in found and _KEY_ID not in rest:
            found[_CREDENTIALS] = source
    rest |= {name: value for name, value in found.items() if name not in rest}
    if _CREDENTIALS in rest or _KEY_ID in rest:
        return []
    return [
        (
            "raftlog does not search for the credentials of the bucket: "
            f"add {_CREDENTIALS}=instance or =environment to the file, or its keys"
        )
    ]


def with_metadata(kept: Mapping[str, str], settings: Settings, image: MetadataImage) -> Translation:
    """Complete raftlog's settings for a node of Kafka with what its metadata says."""
    result = Translation(dict(kept))
    if not settings.archive_url:
        result.obstacles += _without_archive(settings, image, lacking=f"{_ENABLE}=true")
        return result
    result.notes.append(
        f"raftlog also keeps a backup of the whole cluster in {settings.archive_url}: "
        "see `raftlog docs backup`"
    )
    if (count := _partition_count(image)) is None:
        return result
    result.settings[PARTITION_COUNT] = str(count)
    own = image.topic_configs(REMOTE_METADATA_TOPIC)
    config = TopicConfig.resolve(settings, own)
    # Unlike raftlog, Kafka has deleted old records if nobody has chosen a retention.
    has_default_limit = "retention.ms" not in own and not settings.has_retention
    has_limit = has_default_limit or max(config.retention_ms, config.retention_bytes) >= 0
    if "compact" in config.cleanup_policy or has_limit:
        problem = f"{REMOTE_METADATA_TOPIC} deletes old records, but raftlog needs all of them"
        result.obstacles.append(
            f"{problem}. If it still begins at offset 0, start Kafka again, "
            f"run `{_change(*_KEEPING)}`, and stop it"
        )
    return result


def _change(*configs: str) -> str:
    return shell_command(
        "raftlog", "configs", "set", names=["topic", REMOTE_METADATA_TOPIC, *configs]
    )


def _partition_count(image: MetadataImage) -> int | None:
    topic = image.topics.get(REMOTE_METADATA_TOPIC)
    return None if topic is None else len(topic.partitions)


def _tiered_topics(image: MetadataImage) -> list[str]:
    return [
        name
        for name in sorted(image.topics)
        if image.topic_configs(name).get("remote.storage.enable", "").lower() == "true"
    ]


def _without_archive(settings: Settings, image: MetadataImage, *, lacking: str) -> list[str]:
    return [
        f"topic {name} has records in remote storage, but the node's file lacks {lacking}"
        for name in _tiered_topics(image)
        if settings.is_broker
    ]
