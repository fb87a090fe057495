"""Turns the option `--archive` into settings, and checks the store before its first use.

A cluster is never given the archive of another cluster, or a directory that would be lost together
with its own. Keys from environment variables are never written to files. `raftlog restore` builds
its settings with the same functions.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.config import archive_url
from raftlog.base.errors import ConfigError, StoreError
from raftlog.clients.connection.errors import ClientError, InvalidArgument, reason_of

from .node_files import (
    check_path,
    directories_of,
    edit_properties,
    first_cluster_id,
    read_properties,
)

if TYPE_CHECKING:
    from raftlog.base.config.node import Settings
    from raftlog.base.environment import ObjectStore

URL: Final = "archive.url"
S3: Final = "s3://"
OF_S3: Final = "archive.s3."
CREDENTIALS: Final = "archive.s3.credentials"
ENVIRONMENT: Final = "environment"
ENDPOINT: Final = "archive.s3.endpoint"
KEYS: Final = ("archive.s3.access.key.id", "archive.s3.secret.access.key")
KEY_VARIABLES: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
# The AWS variables that can supply each setting, in order of precedence.
OF_VARIABLES: Final = {
    ENDPOINT: ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"),
    "archive.s3.region": ("AWS_REGION", "AWS_DEFAULT_REGION"),
}
# The additional settings of a cluster that is created with an archive.
NEW_CLUSTER: Final = {"log.remote.storage.enable": "true", "log.segment.bytes": str(128 * 2**20)}
CHECK_TIMEOUT_S: Final = 30
# Placeholder settings, because the settings of a store can only be loaded as those of a node.
ANY_NODE: Final = (
    "node.id=0\ncontroller.quorum.voters=0@127.0.0.1:1\n"
    "listeners=PLAINTEXT://127.0.0.1:2,CONTROLLER://127.0.0.1:1"
)
# The note for an existing cluster that gets an archive.
OF_EXISTING: Final = (
    "the topics are backed up as copies, and all their records stay on the disks; to tier one, run "
    "`raftlog topics alter TOPIC --config remote.storage.enable=true --config "
    "local.retention.ms=1d`"
)


def absolute_url(text: str) -> str:
    """Return the value of `archive.url` for what a person has typed. Raises ClientError."""
    if not text.strip():
        raise InvalidArgument("--archive needs a directory, or s3://BUCKET/PREFIX")
    try:
        url = archive_url.absolute_url(os.path.expanduser(text))
    except ConfigError as error:
        raise InvalidArgument(str(error)) from None
    check_path(Path(url))
    return url if url.startswith(S3) else os.path.normpath(url)


def of_store(settings: Mapping[str, str]) -> dict[str, str]:
    """Return those settings that say where the store is, and how to log in."""
    return {
        name: value for name, value in settings.items() if name == URL or name.startswith(OF_S3)
    }


def store_settings(
    text: str, overrides: Mapping[str, str], *, tell: Callable[[str], object]
) -> dict[str, str]:
    """Return `archive.url` and `archive.s3.…`, from `overrides` or else from variables.

    Keys from variables are left out, because `settings_of_store` finds them in the environment.
    `tell` receives messages about what was taken from variables. Raises ClientError.
    """
    from raftlog.base.config.variables import variable_of
    from raftlog.node.storage.stores import opening

    url = absolute_url(text)
    if absolute_url(overrides.get(URL) or url) != url:
        raise InvalidArgument(f"--set {URL} contradicts the archive {url}")
    if not url.startswith(S3):
        return of_store(overrides) | {URL: url}
    given = _with_absolute_paths(opening.store_settings(url, overrides))
    chosen = _from_variables(given)
    if chosen:
        stored = ", ".join(f"{name}={value}" for name, value in chosen.items())
        tell(
            f"from the AWS variables: {stored}. The keys are not stored, "
            f"so each start needs {' and '.join(KEY_VARIABLES)}"
        )
    if left_out := [name for name in KEYS if name in given and name not in overrides]:
        tell(
            "keys from variables are not stored, "
            f"so each start needs {' and '.join(map(variable_of, left_out))}"
        )
    return {name: value for name, value in given.items() if name not in left_out} | chosen


def _with_absolute_paths(settings: Mapping[str, str]) -> dict[str, str]:
    result = dict(settings)
    for name, value in settings.items():
        if name.endswith(".location") and value:
            result[name] = os.path.abspath(os.path.expanduser(value))
    return result


def _from_variables(given: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that the AWS variables add, unless other credentials are given.

    The keys stay in the environment. The endpoint and the region are stored, so that a later start
    with fewer variables does not use another server. Raises ClientError.
    """
    if given.get(CREDENTIALS, ENVIRONMENT) != ENVIRONMENT or any(name in given for name in KEYS):
        return {}
    if not all(map(os.environ.get, KEY_VARIABLES)):
        others = (
            f"--set {KEYS[0]}=… --set {KEYS[1]}=…, "
            f"or --set {CREDENTIALS}=instance for the role of this machine"
        )
        raise InvalidArgument(
            f"the bucket needs credentials: set the variables {' and '.join(KEY_VARIABLES)}, "
            f"or give {others}"
        )
    chosen = {CREDENTIALS: ENVIRONMENT}
    for name, variables in OF_VARIABLES.items():
        if name not in given and (variable := next(filter(os.environ.get, variables), None)):
            chosen[name] = os.environ[variable]
            if name == ENDPOINT:
                try:
                    # Check it before it is printed, because it may contain a password.
                    archive_url.check_endpoint(chosen[name], name=variable)
                except ConfigError as error:
                    raise InvalidArgument(str(error)) from None
    return chosen


def settings_of_store(pairs: Mapping[str, str]) -> Settings:
    """Return the settings for `open_store`, from `pairs` and the variables that a node reads.

    Raises ConfigError.
    """
    from raftlog.base.config.loading import load
    from raftlog.node.storage.stores import opening

    return load(ANY_NODE, overrides=opening.store_settings(pairs[URL], pairs))


def begin_archive(pairs: Mapping[str, str], *, home: Path, cluster_id: str | None) -> None:
    """Check that the cluster in `home` can use the archive, and create it if it is a directory.

    `cluster_id` is None for a new cluster. Raises ClientError.
    """
    if not pairs[URL].startswith(S3):
        place = Path(os.path.realpath(pairs[URL]))
        real_home = Path(os.path.realpath(home))
        if place.is_relative_to(real_home) or real_home.is_relative_to(place):
            raise InvalidArgument(
                f"the archive {pairs[URL]} and {home} would be lost together, "
                "because one is inside the other: choose another place"
            )
        try:
            # Do not create the parents: a missing parent may be a drive that is not mounted.
            place.mkdir(mode=0o700, exist_ok=True)
        except FileNotFoundError:
            raise ClientError(
                f"the archive can't be created, because {place.parent} is missing: "
                "mount its drive, or create it"
            ) from None
        except OSError as error:
            raise ClientError(
                f"the archive {pairs[URL]} can't be created: {reason_of(error)}"
            ) from None
    if problem := why_unusable(pairs, cluster_id=cluster_id):
        raise ClientError(problem)


def why_unusable(pairs: Mapping[str, str], *, cluster_id: str | None) -> str | None:
    """Return why a cluster can't use the archive from this machine, or None.

    `cluster_id` is None for a new cluster.
    """
    import asyncio

    try:
        return asyncio.run(
            asyncio.wait_for(_why_unusable(settings_of_store(pairs), cluster_id), CHECK_TIMEOUT_S)
        )
    except TimeoutError:
        return f"the archive {pairs[URL]} has not answered within {CHECK_TIMEOUT_S} s"
    except (ConfigError, StoreError) as error:
        return f"the archive can't be used: {error}"


async def _why_unusable(settings: Settings, cluster_id: str | None) -> str | None:
    from raftlog.node.storage.archive.archived_cluster import read_owner
    from raftlog.node.storage.stores.opening import open_store

    store = open_store(settings)
    url = settings.archive_url
    try:
        if (owner := await read_owner(store)) is not None:
            if owner.cluster_id == cluster_id:
                return None
            return (
                f"{url} is the archive of another cluster ({owner.cluster_id}). "
                "Give this cluster an empty place; `raftlog restore` brings the other one back"
            )
        # Only a new cluster needs an empty store. The store of an existing one may contain the
        # segments that Apache Kafka has tiered.
        if cluster_id is None:
            async for stored in store.list(""):
                if not stored.key.startswith((".", "lost+found/")):
                    return (
                        f"{url} is not empty: it has {stored.key}. "
                        f"Give the archive an empty place, such as {url}/raftlog-archive"
                    )
        await check_writable(store)
        return None
    finally:
        await store.close()


async def check_writable(store: ObjectStore) -> None:
    """Write and delete an object. Raises StoreError."""
    key = f".check-{os.urandom(8).hex()}"
    await store.create(key, b"check")
    await store.delete([key])


class ArchiveChange(NamedTuple):
    """The archive settings that `raftlog up` writes for all nodes, and its notes for the user."""

    settings: Mapping[str, str]
    notes: tuple[str, ...]

    def write(self, configs: Sequence[Path]) -> None:
        """Write the settings into these files. Raises ClientError."""
        if self.settings:
            for config in configs:
                edit_properties(config, self.settings)


def choose_archive(
    text: str | None, overrides: Mapping[str, str], *, home: Path, configs: Sequence[Path]
) -> ArchiveChange:
    """Decide how `--archive` changes the settings of the cluster in `home`.

    `text` is the value of the option. `configs` are the files of the nodes; a new cluster has none.
    The store is contacted only if the cluster has no archive yet. Raises ClientError.
    """
    found = [read_properties(config) for config in configs]
    stored = next((of_store(settings) for settings in found if settings.get(URL)), None)
    if stored is not None:
        _check_stored_archive(stored, text, overrides, home=home)
        changes: dict[str, str] = {}
        if text is not None:
            # An interrupted start may have written the settings for only some of the nodes.
            unfinished = {} if all(settings.get(URL) for settings in found) else stored
            changes = unfinished | _with_absolute_paths(of_store(overrides)) | {URL: stored[URL]}
        return ArchiveChange(changes, (f"archive: {stored[URL]}",))
    if text is None:
        return ArchiveChange({}, ())

    notes: list[str] = []
    pairs = store_settings(text, overrides, tell=notes.append)
    begin_archive(pairs, home=home, cluster_id=first_cluster_id(found))
    if found:
        notes.append(_note_on_existing(found))
    else:
        pairs |= NEW_CLUSTER
    return ArchiveChange(pairs, (f"archive: {pairs[URL]}", *notes))


def _check_stored_archive(
    stored: Mapping[str, str], text: str | None, overrides: Mapping[str, str], *, home: Path
) -> None:
    """Raise InvalidArgument if the options name another archive, or if its keys are missing."""
    asked = [absolute_url(each) for each in (text, overrides.get(URL)) if each is not None]
    if other := next((url for url in asked if not _is_same(url, stored[URL])), None):
        instead = (
            f"If you have moved all its objects to {other}, "
            f"change {URL} in {home}/node-*/server.properties"
        )
        raise InvalidArgument(f"the cluster in {home} has the archive {stored[URL]}. {instead}")
    needs_variables = stored.get(CREDENTIALS) == ENVIRONMENT and CREDENTIALS not in overrides
    if needs_variables and not all(map(os.environ.get, KEY_VARIABLES)):
        raise InvalidArgument(
            f"the archive {stored[URL]} needs the variables {' and '.join(KEY_VARIABLES)}, "
            "as at the first start"
        )


def _note_on_existing(nodes: Sequence[Mapping[str, str]]) -> str:
    """Explain what happens to the records of an existing cluster when it gets an archive."""
    from raftlog.node.core.archive.owners import RUN_NEW, has_claimed, tokens_of
    from raftlog.ops.datadir.stored import read_metadata

    for directory in (directory for settings in nodes for directory in directories_of(settings)):
        with suppress(OSError):  # The node reports a failed disk.
            if has_claimed(tokens_of(read_metadata(directory).image)):
                return (
                    "this cluster has had an archive before. If this is another place, "
                    f"nothing is archived until you {RUN_NEW}"
                )
    return OF_EXISTING


def _is_same(url: str, stored: str) -> bool:
    return url == absolute_url(stored) or (
        "://" not in url + stored and os.path.realpath(url) == os.path.realpath(stored)
    )
