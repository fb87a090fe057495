"""Examines a stopped node for a migration from raftlog to Apache Kafka, or the reverse.

Both systems use the same files, so nothing is converted, and nothing on the disk is changed. The
result has the obstacles to the migration, notes for the operator, and the translated settings.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.config import ignored
from raftlog.base.config.flushing import FLUSH, is_durable
from raftlog.base.config.group import KEYS as GROUP_KEYS
from raftlog.base.config.loading import PROVIDERS, load
from raftlog.base.config.node import KEYS, Settings, key_of, listener_key
from raftlog.base.config.topic import KEYS as TOPIC_KEYS
from raftlog.base.config.types import text_of
from raftlog.base.config.variables import variable_of
from raftlog.base.errors import ApiError, ConfigError, RaftlogError
from raftlog.base.grouping import grouped
from raftlog.base.ids import METADATA_TOPIC, SHARE_STATE_TOPIC, is_hidden_config
from raftlog.base.protocol.batches import decode_batch
from raftlog.base.slices import at_once
from raftlog.base.text.lists import join_list
from raftlog.base.text.numbers import config_value
from raftlog.base.text.properties import (
    PLACEHOLDER,
    edit_properties,
    in_ascii,
    parse_properties,
    read_text,
)
from raftlog.base.text.shell import shell_command
from raftlog.node.core.controller.auto_replication import auto_factors
from raftlog.node.core.controller.mirrors import mirror_topics
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.configs import RETENTION
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.quorum.disk.adoption import read_log
from raftlog.node.quorum.disk.snapshots import decode_snapshot, latest_snapshot_file
from raftlog.node.quorum.disk.state_file import STATE_FILE
from raftlog.node.server.run import exposed_addresses
from raftlog.node.storage.disk.files import OsFiles, is_locked
from raftlog.node.storage.side_files import checkpoints
from raftlog.ops.datadir import plugin_settings
from raftlog.ops.datadir.journals import journal_obstacles
from raftlog.ops.datadir.old_messages import old_messages_in
from raftlog.ops.datadir.tiered_gaps import tiered_gaps

KAFKAS_SEGMENT_BYTES_MIN: Final = 1024 * 1024  # Kafka 4 does not start with a topic below it.
OWN_SETTINGS: Final = (
    "allow.insecure.listeners",
    "broker.machine",
    "metrics.listener",
    "listener.name.metrics.",
    "log.remote.storage.enable",
    "archive.",
    "group.share.auto.offset.reset",
    "group.share.isolation.level",
    "group.share.dead.letters.enable",
)
OWN_GROUP_CONFIGS: Final = (
    "share.release.backoff."  # Kafka 4.4 drops configs that it does not know.
)
NAMED_MAX: Final = 10
# The settings that load plugins into Kafka, and what is lost without each. raftlog loads none.
PLUGINS: Final[Mapping[str, str]] = {
    "principal.builder.class": (
        "users may get other names, so that their ACLs and quotas no longer apply"
    ),
    "create.topic.policy.class.name": "new topics are no longer checked",
    "alter.config.policy.class.name": "changes of configs are no longer checked",
    "client.quota.callback.class": "only the quotas of users, clients and addresses apply",
    "sasl.server.callback.handler.class": "users that only this class knows can't log in",
    "sasl.login.callback.handler.class": "the node logs in to others only by its own settings",
    "sasl.oauthbearer.jwt.validator.class": "tokens are checked only by the node's own settings",
    "ssl.engine.factory.class": "certificates come only from the node's own settings",
    "ssl.cipher.suites": "the default ciphers of Python are used",
    "metric.reporters": "metrics are only served at metrics.listener",
}
_PROTOCOLS: Final = "listener.security.protocol.map"
_JAAS: Final = "sasl.jaas.config"
_SECURITY: Final = "org.apache.kafka.common.security"
_MODULES: Final[Mapping[str, str]] = {
    "PLAIN": f"{_SECURITY}.plain.PlainLoginModule",
    "SCRAM-SHA-256": f"{_SECURITY}.scram.ScramLoginModule",
    "SCRAM-SHA-512": f"{_SECURITY}.scram.ScramLoginModule",
    "OAUTHBEARER": f"{_SECURITY}.oauthbearer.OAuthBearerLoginModule",
}


class CannotMigrate(RaftlogError):
    """The directory can't be examined: the node is running, or its files are incomplete."""


class Examined(Struct, frozen=True, kw_only=True):
    """The result of examining a node.

    If there are `obstacles`, the other system would not start, or would lose something.
    """

    cluster_id: str
    node_id: int
    directories: tuple[str, ...]
    obstacles: tuple[str, ...]
    notes: tuple[str, ...]
    settings: Mapping[str, str]
    # The .properties file with these settings. It keeps the original's comments and order.
    text: str


def to_kafka(config: Path) -> Examined:
    """Examine a node of raftlog that Apache Kafka 4.4 will run.

    Raises CannotMigrate, ConfigError.
    """
    texts = _read(config)
    settings = load(_text(config))
    identity, image = _examine(settings)
    translation = plugin_settings.for_kafka(_settings_of_kafka(texts, settings), settings, image)
    converted = translation.settings | _built_in_values(texts, settings, image)

    own = sorted(
        name
        for name in texts
        if name.startswith(OWN_SETTINGS) and name not in plugin_settings.TRANSLATED
    )
    left_out = []
    if own:
        left_out.append(
            f"these settings have no meaning in Kafka, so they are left out: {', '.join(own)}"
        )

    in_files = (
        *journal_obstacles(_directories(settings)),
        *_commas(settings),
        *_small_segments(settings, image),
        *_outdated_vote(settings, image),
        *_open_transaction(settings),
    )
    gaps: list[str] = []
    later_gaps: list[str] = []
    if settings.archive_url:
        try:
            gaps, later_gaps = tiered_gaps(_directories(settings), settings, image)
        except OSError as error:
            raise CannotMigrate(f"{error.filename} can't be read: {error.strerror}") from None

    return Examined(
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        directories=_directories(settings),
        obstacles=(*in_files, *translation.obstacles, *gaps),
        notes=(
            *left_out,
            *translation.notes,
            *later_gaps,
            *_mirrors(image),
            *_configs_that_kafka_drops(settings, image),
        ),
        settings=converted,
        text=in_ascii(edit_properties(_text(config), dict.fromkeys(texts) | converted)),
    )


def from_kafka(config: Path) -> Examined:
    """Examine a node of Apache Kafka that raftlog will run. Raises CannotMigrate, ConfigError."""
    present = _read(config)
    translation = plugin_settings.for_raftlog(present)
    usable, variables = _usable_settings(translation.settings)
    kept = usable.settings
    notes = [*translation.notes, *usable.notes]
    obstacles = [*translation.obstacles, *usable.obstacles]

    try:
        settings = load(overrides=kept | variables)
        identity, image = _examine(settings)
    except ConfigError, CannotMigrate:
        if obstacles:  # They are the likely cause.
            raise CannotMigrate("; ".join(obstacles)) from None
        raise

    if exposed_addresses(settings):
        notes.append(
            "as in Kafka, everybody who reaches the node has access: "
            "allow.insecure.listeners=true permits that"
        )
        kept["allow.insecure.listeners"] = "true"
    notes += _without_effect({*settings.ignored, *_unknown_dynamic_configs(settings, image)})
    notes += _configs_without_effect(image)
    notes += _unlimited_retention(settings, image)
    if "log.dirs" not in variables:
        kept["log.dirs"] = join_list(_directories(settings))
    if translation.obstacles:
        completed = plugin_settings.Translation(kept)
    else:
        completed = plugin_settings.with_metadata(kept, settings, image)

    try:
        old = old_messages_in(_directories(settings))
    except OSError as error:
        raise CannotMigrate(f"{error.filename} can't be read: {error.strerror}") from None
    return Examined(
        cluster_id=identity.cluster_id,
        node_id=identity.node_id,
        directories=_directories(settings),
        obstacles=(*obstacles, *completed.obstacles, *old.obstacles),
        notes=(*notes, *completed.notes, *old.notes),
        settings=completed.settings,
        text=edit_properties(_text(config), dict.fromkeys(present) | completed.settings),
    )


def _usable_settings(
    texts: Mapping[str, str],
) -> tuple[plugin_settings.Translation, dict[str, str]]:
    """Return the settings that stay in the file, and the values that come from the environment.

    raftlog has no config providers. So a setting that Kafka gets from one is an obstacle, unless
    its environment variable is set.
    """
    result = plugin_settings.Translation({})
    unknown = sorted(name for name in texts if key_of(name) is None or name == PROVIDERS)
    if unknown:
        result.notes.append(
            f"these settings have no meaning in raftlog, so they are left out: {', '.join(unknown)}"
        )
    known = {name: text for name, text in texts.items() if name not in unknown}

    variables = {}
    for name in _provided(known, providers=texts.get(PROVIDERS, "")):
        if name in KEYS and variable_of(name) in os.environ:
            variables[name] = os.environ[variable_of(name)]
            result.notes.append(
                f"{name} is left out: start the node with the variable {variable_of(name)}, "
                "as it is set now"
            )
        else:
            result.obstacles.append(_needs_value(name, known[name]))
    result.settings = {name: text for name, text in known.items() if name not in variables}
    return result, variables


def _unknown_dynamic_configs(settings: Settings, image: MetadataImage) -> Iterator[str]:
    """Yield the names of this node's dynamic broker configs that raftlog does not use."""
    for resource in ("", str(settings.node_id)):
        for name in image.configs.get((r.RESOURCE_BROKER, resource), ()):
            if is_hidden_config(name):
                continue
            if name not in KEYS and listener_key(name) is None:
                yield name


def _configs_without_effect(image: MetadataImage) -> Iterator[str]:
    """Yield a note for each config of topics or groups that raftlog does not know."""
    for kind, noun, keys in (
        (r.RESOURCE_TOPIC, "topic", TOPIC_KEYS),
        (r.RESOURCE_GROUP, "group", GROUP_KEYS),
    ):
        for config, owners in _owners_by_config(image, kind).items():
            if config not in keys and not is_hidden_config(config):
                yield f"{config} has no effect in raftlog, but is set for {noun} {owners}"


def _configs_that_kafka_drops(settings: Settings, image: MetadataImage) -> Iterator[str]:
    """Yield notes about what share groups lose in Kafka."""
    for config, owners in _owners_by_config(image, r.RESOURCE_GROUP).items():
        if config.startswith(OWN_GROUP_CONFIGS):
            yield f"Kafka 4.4 deletes {config} of group {owners}"
    if SHARE_STATE_TOPIC in image.topics and settings.group_share_dead_letters_enable:
        yield (
            "in Kafka, a share group starts at the end, reads aborted records and keeps no dead "
            "letters, unless its own configs say otherwise: see `raftlog docs work-queues`"
        )


def _owners_by_config(image: MetadataImage, kind: int) -> dict[str, str]:
    """Return the names of the topics or groups that set each config, as text."""
    owners = grouped(
        (config, name)
        for (its_kind, name), configs in sorted(image.configs.items())
        if its_kind == kind and name != METADATA_TOPIC
        for config in configs
    )
    return {
        config: ", ".join(names[:NAMED_MAX]) + (" and more" if len(names) > NAMED_MAX else "")
        for config, names in sorted(owners.items())
    }


def _unlimited_retention(settings: Settings, image: MetadataImage) -> Iterator[str]:
    """Yield a note if this broker relies on Kafka's default retention."""
    is_stored = RETENTION in image.configs.get((r.RESOURCE_BROKER, ""), ())
    if settings.is_broker and not settings.has_retention and not is_stored:
        yield (
            "raftlog keeps records until you choose a retention, so topics without one will grow: "
            "for Kafka's seven days, add log.retention.hours=168 to the settings of each node"
        )


def _provided(texts: Mapping[str, str], *, providers: str) -> list[str]:
    """Return the settings that raftlog uses, and whose values Kafka gets from a config provider.

    `providers` is the value of `config.providers`.
    """
    beginnings = [
        f"${{{provider.strip()}:" for provider in providers.split(",") if provider.strip()
    ]
    if not beginnings:
        return []
    used = (name for name in texts if name in KEYS or listener_key(name) is not None)
    return [
        name
        for name in used
        if PLACEHOLDER.search(texts[name]) or any(each in texts[name] for each in beginnings)
    ]


def _needs_value(name: str, text: str) -> str:
    """Return the obstacle for a setting that has a config provider's placeholder."""
    # Show only the placeholder. The rest of the value may have secrets.
    placeholder = text[text.index("${") :].partition("}")[0] + "}"
    variable = (
        f", or set the variable {variable_of(name)} for this command and for the node"
        if name in KEYS
        else ""
    )
    return (
        f"{name} has {placeholder}, and raftlog has no config providers: "
        f"write the value into the file{variable}"
    )


def _without_effect(names: Collection[str]) -> list[str]:
    """Return notes about settings that raftlog accepts and does not use.

    They may have the prefix of a listener.
    """
    losses = {
        name: loss
        for name in sorted(names)
        for plugin, loss in PLUGINS.items()
        if f".{name}".endswith(f".{plugin}")
    }
    others = sorted(set(names) - losses.keys())
    notes = [f"{name} has no effect in raftlog: {loss}" for name, loss in losses.items()]
    if others:
        notes.append(f"these settings have no effect in raftlog: {', '.join(others)}")
    return notes


def _text(config: Path) -> str:
    try:
        return read_text(config)
    except OSError as error:
        raise CannotMigrate(f"{config} can't be read: {error.strerror}") from None
    except ValueError as error:
        raise CannotMigrate(str(error)) from None


def _read(config: Path) -> dict[str, str]:
    try:
        return parse_properties(_text(config))
    except ValueError as error:
        raise ConfigError(f"{config}: {error}") from None


def _mirrors(image: MetadataImage) -> Iterator[str]:
    if names := sorted(mirror_topics(image)):
        yield (
            f"Kafka will not protect these mirror topics from producers, and `raftlog mirror` "
            f"can't continue them there: {', '.join(names)}. Promote them first"
        )


def _commas(settings: Settings) -> list[str]:
    return [
        f"Kafka can't use the log directory {path}: move it to a path without a comma"
        for path in _directories(settings)
        if "," in path
    ]


def _directories(settings: Settings) -> tuple[str, ...]:
    return tuple(os.path.abspath(path) for path in settings.log_dirs)


# --- the files ------------------------------------------------------------------------------------


def _examine(settings: Settings) -> tuple[checkpoints.MetaProperties, MetadataImage]:
    """Return the node's identity and its metadata. Raises CannotMigrate.

    The metadata is empty on a broker of raftlog, which stores no metadata log.
    """
    files = OsFiles()
    found = []
    for directory in _directories(settings):
        if not files.exists(f"{directory}/{checkpoints.META_PROPERTIES}"):
            raise CannotMigrate(
                f"{directory} is not the data directory of a node: "
                f"it has no {checkpoints.META_PROPERTIES}"
            )
        if is_locked(f"{directory}/{checkpoints.LOCK}"):
            raise CannotMigrate(f"{directory} is in use: stop the node first")
        path = f"{directory}/{checkpoints.META_PROPERTIES}"
        found.append(checkpoints.read(files, path, checkpoints.MetaProperties.parse))

    has_several_owners = len({(identity.cluster_id, identity.node_id) for identity in found}) > 1
    if has_several_owners or found[0].node_id != settings.node_id:
        owners = ", ".join(
            f"node {identity.node_id} of cluster {identity.cluster_id}" for identity in found
        )
        raise CannotMigrate(
            f"log.dirs has the directories of other nodes: {owners}, "
            f"not only of node {settings.node_id}"
        )
    return found[0], _image_in(files, _metadata_log(settings), settings)


def _metadata_log(settings: Settings) -> str:
    """Return the directory of the metadata log."""
    return f"{os.path.abspath(settings.metadata_directory)}/{METADATA_TOPIC}-0"


def _image_in(files: OsFiles, directory: str, settings: Settings) -> MetadataImage:
    """Return the metadata as of the end of the log. Raises CannotMigrate."""
    if not files.exists(directory):
        if settings.is_controller:
            raise CannotMigrate(
                f"{directory} is missing: this controller has lost its metadata log, "
                "or has never started"
            )
        return MetadataImage()

    image = MetadataImage()
    snapshot = latest_snapshot_file(files, directory)
    batches = at_once(read_log(files, directory))
    snapshot_end = 0 if snapshot is None else snapshot.id.end_offset
    if batches is None or (batches and batches[0].header.base_offset > snapshot_end):
        raise CannotMigrate(f"{directory} is not whole: its log is damaged or lacks entries")
    if settings.is_controller and not files.exists(f"{directory}/{STATE_FILE}"):
        raise CannotMigrate(
            f"{directory} is not whole: {STATE_FILE} is missing, and with it this node's votes"
        )

    try:
        if snapshot is not None:
            values = decode_snapshot(files.read(snapshot.path), path=snapshot.path).records
            image, _ = apply_batch(
                image, map(r.decode, values), offset=snapshot.id.end_offset, epoch=snapshot.id.epoch
            )
        for batch in batches:
            if not batch.header.is_control and batch.header.base_offset >= image.offset:
                values = [record.value or b"" for record in decode_batch(batch.content)]
                image, _ = apply_batch(
                    image,
                    map(r.decode, values),
                    offset=batch.header.end_offset,
                    epoch=batch.header.leader_epoch,
                )
    except (ApiError, RaftlogError) as error:
        raise CannotMigrate(f"{directory} can't be read by this release: {error}") from None

    if not batches:
        return image
    # The last batch may be a control batch, which was not applied but may have a higher epoch.
    return replace(image, epoch=max(image.epoch, batches[-1].header.leader_epoch))


# --- obstacles ------------------------------------------------------------------------------------


def _small_segments(settings: Settings, image: MetadataImage) -> Iterator[str]:
    too_small = f"and Apache Kafka does not start with less than {KAFKAS_SEGMENT_BYTES_MIN}"
    if settings.log_segment_bytes < KAFKAS_SEGMENT_BYTES_MIN:
        yield (
            f"the node has log.segment.bytes={settings.log_segment_bytes}, {too_small}: "
            "raise it in its .properties file"
        )
    config_names = {r.RESOURCE_TOPIC: "segment.bytes", r.RESOURCE_BROKER: "log.segment.bytes"}
    for (kind, name), configs in sorted(image.configs.items()):
        config = config_names.get(kind, "")
        if config in configs and int(configs[config]) < KAFKAS_SEGMENT_BYTES_MIN:
            resource = (
                f"topic {name}" if kind == r.RESOURCE_TOPIC else f"broker {name or 'default'}"
            )
            command = shell_command(
                "raftlog",
                "configs",
                "set",
                names=[*resource.split(" ", 1), f"{config}={KAFKAS_SEGMENT_BYTES_MIN}"],
            )
            yield (
                f"{resource} has {config}={configs[config]}, {too_small}: start the node again, "
                f"run `{command}`, and stop it"
            )


def _outdated_vote(settings: Settings, image: MetadataImage) -> Iterator[str]:
    """Yield an obstacle if `quorum-state` has a vote with which Kafka may exit.

    Earlier releases kept a controller's vote for itself after the election. See
    `Journal._encode_state`.
    """
    if not settings.is_controller:
        return
    path = f"{_metadata_log(settings)}/{STATE_FILE}"
    try:
        state = json.loads(OsFiles().read(path))
        is_outdated = (
            state["votedId"] == settings.node_id
            and state["leaderId"] != settings.node_id
            and state["currentVoters"] != [{"voterId": settings.node_id}]
            and state["leaderEpoch"] == image.epoch
        )
    except ValueError, KeyError, TypeError:  # Only Kafka writes other fields.
        return
    if is_outdated:
        yield (
            f"{path} has a vote of an earlier release, with which Apache Kafka may exit: "
            "start the cluster once with this release, and stop it"
        )


def _open_transaction(settings: Settings) -> Iterator[str]:
    """Yield an obstacle if the latest snapshot ends inside a metadata transaction.

    Earlier releases could write such a snapshot.
    """
    files = OsFiles()
    directory = _metadata_log(settings)
    snapshot = latest_snapshot_file(files, directory) if files.exists(directory) else None
    if snapshot is None:
        return
    values = decode_snapshot(files.read(snapshot.path), path=snapshot.path).records
    if any(isinstance(r.decode(value), r.BeginTransactionRecord) for value in values):
        remedy = (
            "start the cluster once, this node with `--set "
            "metadata.log.max.record.bytes.between.snapshots=100`, and stop it"
        )
        yield (
            f"{snapshot.path} has a part of a metadata transaction, "
            f"and Apache Kafka does not start with it: {remedy}"
        )


# --- settings -------------------------------------------------------------------------------------


def _settings_of_kafka(texts: Mapping[str, str], settings: Settings) -> dict[str, str]:
    """Return the node's settings for Kafka, with the values in Kafka's notation."""
    converted = {}
    for name, text in texts.items():
        key = key_of(name)
        if name.startswith(OWN_SETTINGS):
            continue
        if key is not None and name in KEYS and name not in ignored.NAMES:
            converted[name] = text_of(key.parse(config_value(name, text))) or ""
        else:
            converted[name] = text

    names = ",".join(settings.controller_listener_names)
    listeners = dict.fromkeys(
        (*settings.controller_listener_names, *(end.listener for end in settings.endpoints))
    )
    protocols = ",".join(f"{name}:{settings.protocol_of(name).name}" for name in listeners)
    converted |= {
        "controller.listener.names": names,
        _PROTOCOLS: protocols,
        "log.dirs": join_list(_directories(settings)),
    }
    return _logins(settings, converted.pop(_JAAS, None)) | converted


def _built_in_values(
    texts: Mapping[str, str], settings: Settings, image: MetadataImage
) -> dict[str, str]:
    """Return the settings with which Kafka keeps, flushes and replicates as this node does.

    The minimum ISR is not among them, because it is in the metadata.
    """
    values = {"offsets.retention.minutes": settings.offsets_retention_minutes}
    if not settings.has_retention:
        values["log.retention.hours"] = settings.log_retention_hours
    if is_durable(texts):
        values[FLUSH] = settings.log_flush_interval_messages
    if image.brokers:  # A node that is only a broker stores no metadata.
        values |= auto_factors(settings, image)
    return {name: str(value) for name, value in values.items()}


def _logins(settings: Settings, own_login: str | None) -> dict[str, str]:
    """Return a JAAS config for each SASL mechanism of each listener. Kafka needs them to start.

    `own_login` is the JAAS config with which the brokers log in to each other.
    """
    found = {}
    for endpoint in settings.endpoints:
        listener = endpoint.listener
        if not settings.protocol_of(listener).has_sasl:
            continue
        for mechanism in settings.for_listener(listener).sasl_enabled_mechanisms:
            is_own = (
                listener == settings.inter_broker_listener_name
                and mechanism == settings.sasl_mechanism_inter_broker_protocol
            )
            login = (
                own_login
                if is_own and own_login is not None
                else f"{_MODULES[mechanism]} required;"
            )
            found[f"listener.name.{listener}.{mechanism}.".lower() + _JAAS] = login
    return found
