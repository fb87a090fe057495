"""Previews the stored records that `raftlog up --set` makes deletable.

A node may delete them as soon as it runs, so this reads the files of the stopped nodes.
`raftlog.clients.admin.config_losses` does the same for a running cluster.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings
from raftlog.base.config.topic import KEYS, TopicConfig
from raftlog.base.config.types import text_of
from raftlog.base.config.variables import settings_in
from raftlog.base.errors import ConfigError
from raftlog.base.system import service_manager
from raftlog.base.system.clocks import wall_ms
from raftlog.base.text.display import counted
from raftlog.clients.admin.config_losses import BROKER_NAMES, SOON_MS, deletable_section
from raftlog.clients.admin.retention import Tightening, tightenings
from raftlog.clients.connection.errors import InvalidArgument, file_errors
from raftlog.node.core.metadata.configs import BrokerConfigs
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.ops.datadir.stored import PartitionFiles, oldest_ms, partitions_in, read_metadata
from raftlog.ops.local.files.node_files import (
    DATA_DIRECTORY,
    config_of,
    directories_of,
    node_settings,
    prepared_nodes,
    read_properties,
)

from .last_start import read_last_start
from .running import process_of
from .up_options import HOST, UpOptions, limits_in


def setting_losses(options: UpOptions) -> list[str]:
    """Return the lines that name the records which this start gives up, if any.

    There are none for a service, which can't answer a question. Raises ClientError.
    """
    directory = options.directory
    configs = {number: config_of(directory, number) for number in prepared_nodes(directory)}
    if not configs or service_manager.is_listening() or process_of(directory) is not None:
        return []
    given = limits_in(options.settings)
    former = _former_limits(directory, given)
    if given == former:
        return []

    affected: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    with file_errors(directory):
        places = {number: _data_of(config) for number, config in configs.items()}
        images = (read_metadata(place).image for own in places.values() for place in own)
        image = max(images, key=lambda each: each.offset, default=MetadataImage())
        for number, config in configs.items():
            try:
                after = _in_force(config, number, image, given)
                before = _in_force(config, number, image, {})
            except ConfigError as error:
                raise InvalidArgument(str(error)) from None
            with suppress(ConfigError):  # The last start may have failed because of a value.
                before = _in_force(config, number, image, former)
            for place in places[number]:
                for partition, why in _affected_in(place, image, before=before, after=after):
                    affected[partition.topic, why].add(partition.name)
    return deletable_section(
        [
            f"{topic}: records of {counted(len(partitions), 'partition')}, {why}"
            for (topic, why), partitions in sorted(affected.items())
        ]
    )


def _former_limits(directory: Path, given: Mapping[str, str]) -> dict[str, str]:
    """Return the limits in the last `--set`. Those without a stored value count as unchanged."""
    last = read_last_start(directory)
    if last is None:
        return {}
    return {name: value for name, value in given.items() if name in last.overridden} | last.limits


def _data_of(config: Path) -> list[Path]:
    # The settings of a moved folder still have its old paths.
    places = [config.with_name(DATA_DIRECTORY), *directories_of(read_properties(config))]
    return list(filter(os.path.isdir, dict.fromkeys(places)))


def _in_force(
    config: Path, number: int, image: MetadataImage, overrides: Mapping[str, str]
) -> Settings:
    """Return settings with the limits of a node. Its other settings may not be complete yet."""
    limits = limits_in({**read_properties(config), **settings_in(os.environ), **overrides})
    least = node_settings(
        node_id=number,
        voters=f"{number}@{HOST}:2",
        listener=f"{HOST}:1",
        data=config.with_name(DATA_DIRECTORY),
        more={},
    )
    return BrokerConfigs.of(load(overrides=least | limits), image, number).in_force()


def _affected_in(
    place: Path, image: MetadataImage, *, before: Settings, after: Settings
) -> Iterator[tuple[PartitionFiles, str]]:
    for partition in partitions_in(place):
        if partition.topic.startswith("__"):
            continue
        own = image.topic_configs(partition.topic)
        old = TopicConfig.resolve(before, own)
        for tightening in tightenings(_texts_of(old), _texts_of(TopicConfig.resolve(after, own))):
            # The archive may have records that the disk lacks.
            if old.remote_storage_enable or _affects(tightening, partition):
                yield partition, tightening.why


def _texts_of(config: TopicConfig) -> dict[str, str]:
    return {name: text_of(getattr(config, KEYS[name].field)) or "" for name in BROKER_NAMES}


def _affects(tightening: Tightening, partition: PartitionFiles) -> bool:
    first_ms = oldest_ms(partition)
    if first_ms is None:
        return False
    if tightening.age_ms is not None:
        return first_ms < wall_ms() + SOON_MS - tightening.age_ms
    return tightening.size_bytes is None or partition.size_bytes > tightening.size_bytes
