"""Makes a new cluster from an archive, as `raftlog restore` does.

    result = restore_cluster(RestoreOptions(archive="s3://bucket/shop", directory=Path("new")))

`_Restorer.run` has the steps. The takeover is the only one that changes the archive, so all that
can be checked is checked before it.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftlog.broker.archive.claim import WAIT_PERIODS
from raftlog.broker.archive.renewals import PERIOD_MS_MAX
from raftlog.client.errors import ClientError, InvalidArgument, file_error
from raftlog.client.progress import OnProgress, Progress
from raftlog.config.loading import load
from raftlog.config.node import Settings, key_of
from raftlog.core.archive.owners import ALL_BROKERS, RUN_TAKE, Link, link_key
from raftlog.core.archive.state import State, is_carried
from raftlog.core.metadata import records as r
from raftlog.core.metadata.entities import EMPTY
from raftlog.core.metadata.features import check_level
from raftlog.core.metadata.image import MetadataImage
from raftlog.environment import ObjectStore
from raftlog.errors import ConfigError, ObjectUnreadable, RaftlogError, StoreError
from raftlog.ids import REMOTE_METADATA_TOPIC
from raftlog.local.files.archive_options import (
    ANY_NODE,
    URL,
    check_writable,
    settings_of_store,
    store_settings,
)
from raftlog.local.files.node_files import (
    FOLDER,
    cluster_settings,
    found_cluster_id,
    read_properties,
)
from raftlog.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.restore.expiry import (
    ExpiredTopic,
    expired_text,
    expired_topics,
    expiry_notices,
    keeping_all,
)
from raftlog.restore.logs import system_environment, write_logs
from raftlog.restore.metadata import (
    NewTopic,
    Numbers,
    first_records,
    notices_of,
    numbers_after,
    place,
)
from raftlog.restore.moments import At, choose_basis, listed_moments, restorable_moments
from raftlog.restore.plan import Plan, make_plan
from raftlog.restore.report import Findings, findings_of
from raftlog.restore.survey import Survey, Surveyor
from raftlog.restore.topics import Selection, own_topic
from raftlog.restore.unreadable import UnreadableAsDamaged
from raftlog.storage.archive.archived_cluster import (
    link_numbers,
    read_last_whole_link,
    repair_links,
    take_over,
)
from raftlog.storage.stores.opening import open_store
from raftlog.text.display import counted, duration_text, iso_time

from .access import Access, was_closed, without_access
from .target_directory import (
    READ_ONLY,
    RestoreOptions,
    check_outside,
    filling,
    ignores_case,
    prepare_nodes,
)

__all__ = ["Restore", "RestoreOptions", "moments_of", "restore_cluster"]

LOSSES_NAMED_MAX: Final = 3
# The settings that a cluster without an archive does not get.
OF_ARCHIVE: Final = ("archive.", "log.remote.", "log.local.retention.")
SILENCE_MS_MIN: Final = 5000  # A keeper with a short period may still be this late.
LOOK_MS: Final = 1000  # Between two looks at the claim.
FUTURE_MS_MAX: Final = 60_000  # A time for --at may come from a clock that is this far ahead.
TAKEN: Final = (
    "The archive may be taken over already, so repeat the restore. "
    f"To give it back to its former cluster instead, {RUN_TAKE} there"
)


@dataclass(frozen=True, kw_only=True)
class Restore:
    """The result.

    A dry run has no `cluster_id` and no commands, and says if a restore `needs_choice` about
    expired records.
    """

    findings: Findings
    cluster_id: str | None
    start_commands: list[str]
    is_secure: bool
    needs_choice: bool


def restore_cluster(
    options: RestoreOptions, *, on_progress: OnProgress = lambda _: None
) -> Restore:
    """Write the directories of a new cluster.

    It can be repeated after any failure. `on_progress` gets events, too. Raises ClientError.

    A KeyboardInterrupt gets a note if the archive may be taken over.
    """
    restorer = None
    try:
        pairs = store_settings(
            options.archive, options.settings, tell=lambda text: on_progress(Progress(text))
        )
        check_outside(options.directory, pairs[URL])
        with contextlib.ExitStack() as stack:
            folder = (
                Path(stack.enter_context(tempfile.TemporaryDirectory()))
                if options.dry_run
                else stack.enter_context(filling(options.directory))
            )
            runner, store = (
                stack.enter_context(asyncio.Runner()),
                open_store(settings_of_store(pairs)),
            )
            stack.callback(lambda: runner.run(store.close()))
            if options.accept_loss or options.dry_run:
                store = UnreadableAsDamaged(store)
            restorer = _Restorer(options, runner, store, folder, on_progress)
            return restorer.run(pairs)
    except KeyboardInterrupt as interrupt:
        if restorer is not None and restorer.is_taken:
            interrupt.add_note(TAKEN)
        raise
    except (RaftlogError, ClientError, OSError) as error:
        known = (
            file_error(error.filename or options.directory, error)
            if isinstance(error, OSError)
            else error
        )
        if isinstance(error, ObjectUnreadable):
            known = ClientError(f"{error}. If this lasts, restore the rest with --accept-loss")
        if restorer is not None and restorer.is_taken:
            raise ClientError(f"{known}. {TAKEN}") from None
        raise known if isinstance(known, ClientError) else ClientError(str(known)) from None


def moments_of(
    archive: str,
    settings: Mapping[str, str] | None = None,
    *,
    at: At = None,
    on_progress: OnProgress = lambda _: None,
) -> list[int]:
    """Return the times of the moments up to `at` that can be restored, in milliseconds, the oldest
    first.

    Raises ClientError.
    """

    async def read(store: ObjectStore, url: str) -> list[int]:
        try:
            if not await link_numbers(store):
                raise _no_archive(url)
            return [each.time_ms for each in await listed_moments(store, at)]
        finally:
            await store.close()

    try:
        pairs = store_settings(
            archive, settings or {}, tell=lambda text: on_progress(Progress(text))
        )
        return asyncio.run(read(open_store(settings_of_store(pairs)), pairs[URL]))
    except RaftlogError as error:
        raise error if isinstance(error, ClientError) else ClientError(str(error)) from None


def _no_archive(url: str) -> ClientError:
    advice = (
        "the bucket and the prefix"
        if url.lower().startswith("s3:")
        else "the address, and that its drive is mounted"
    )
    return ClientError(f"{url} is no archive of raftlog. Check {advice}")


@dataclass(frozen=True, kw_only=True)
class _NewCluster:
    """The configuration of the cluster that a restore writes. A dry run has no nodes."""

    nodes: list[Settings]
    settings: Settings  # What the first node has, or would have.
    start_commands: list[str]
    access: Access | None  # None for a cluster without TLS and logins.
    remote_metadata: NewTopic | None  # `__remote_log_metadata`. None without an archive.


class _Restorer:
    def __init__(
        self,
        options: RestoreOptions,
        runner: asyncio.Runner,
        store: ObjectStore,
        folder: Path,
        on_progress: OnProgress,
    ) -> None:
        self.is_taken = False
        self._options = options
        self._run = runner.run
        self._store = store
        self._folder = folder
        self._on_progress = on_progress
        self._environment = system_environment()
        self._node_count = len(options.node_ids)
        self._link_notices: list[str] = []
        self._link_losses: list[str] = []

    def run(self, of_store: Mapping[str, str]) -> Restore:
        options = self._options
        store = self._store
        # 1. Prepare the nodes. Their settings depend on those of the former cluster.
        owner = self._read_owner(of_store[URL])
        self._refuse_future()
        state = self._run(choose_basis(store, options.at)).state
        cluster = self._prepare(state, of_store)
        surveyor = self._surveyor(cluster.settings)

        # 2. Read the archive, and stop at a loss that the options do not accept.
        generation = owner.generation + 1
        survey, plan = self._plan(surveyor, cluster.remote_metadata, generation)
        # Both plans use this time, so that nothing else expires after the takeover.
        now_ms = self._environment.clock.wall_ms()
        expired = expired_topics(survey, now_ms=now_ms, keeps=options.keep_expired)
        needs_choice = self._check_expired(expired)

        # 3. Take the archive over, and plan again: until then, its owner could upload and delete.
        cluster_id: str | None = None
        link: Link | None = None
        if cluster.nodes:
            cluster_id = found_cluster_id(Path(cluster.settings.metadata_directory))
        if cluster_id is not None and options.takes_over:
            link = self._take_over(cluster_id, owner)
            generation = link.generation
            survey, plan = self._plan(surveyor, cluster.remote_metadata, generation)
            expired = expired_topics(survey, now_ms=now_ms, keeps=options.keep_expired)

        # 4. Write the logs and the first metadata of the nodes.
        if options.keep_expired:
            _remove_retentions(survey, expired)
        image = survey.state.image if cluster.access is None else cluster.access.image(survey.state)
        if cluster_id is not None:
            self._write(
                cluster,
                survey,
                plan,
                image,
                cluster_id=cluster_id,
                link=link,
                generation=generation,
            )

        # 5. Report.
        notices = self._access_notices(state, cluster.access)
        notices += self._notices(survey, image, expired, now_ms=now_ms)
        return Restore(
            findings=findings_of(
                survey, plan, survey.state.image, notices, expired, takes_over=options.takes_over
            ),
            cluster_id=cluster_id,
            start_commands=cluster.start_commands,
            is_secure=cluster.access is not None,
            needs_choice=needs_choice,
        )

    def _prepare(self, state: State, of_store: Mapping[str, str]) -> _NewCluster:
        """Write the keys and the settings of the nodes. A dry run only works the settings out."""
        options = self._options
        access = self._access(state)
        pairs = self._new_settings(state, access, of_store)
        nodes: list[Settings] = []
        commands: list[str] = []
        if options.dry_run:
            of_records = {
                name: value
                for name, value in pairs.items()
                if is_carried(name) or key_of(name) is None
            }
            settings = load(ANY_NODE, overrides=cluster_settings(self._node_count) | of_records)
        else:
            configs, commands = prepare_nodes(
                options, options.directory, pairs, is_secure=access is not None
            )
            nodes = [load(overrides=read_properties(config)) for config in configs]
            settings = nodes[0]
        remote_metadata = None
        if not options.download:
            remote_metadata = own_topic(
                REMOTE_METADATA_TOPIC, uuid.uuid4(), settings, node_count=self._node_count
            )
        return _NewCluster(
            nodes=nodes,
            settings=settings,
            start_commands=commands,
            access=access,
            remote_metadata=remote_metadata,
        )

    def _new_settings(
        self, state: State, access: Access | None, of_store: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the settings that all nodes share. Each source overrides those before it."""
        pairs = _former_settings(state)
        if access is not None:
            pairs.update(access.settings(state))
        pairs.update(self._options.settings)
        pairs.update(of_store)
        if self._options.download:
            return {name: value for name, value in pairs.items() if not name.startswith(OF_ARCHIVE)}
        if self._options.read_only:
            pairs[READ_ONLY] = "true"
        return pairs

    def _surveyor(self, settings: Settings) -> Surveyor:
        options = self._options
        selection = Selection(
            topics=options.topics,
            deleted=options.deleted,
            at=options.at,
            downloads_all=options.download,
            verifies=options.verify,
        )
        return Surveyor(
            self._store,
            self._folder,
            selection,
            settings,
            node_count=self._node_count,
            keeps_all=not options.dry_run,
            on_progress=self._on_progress,
        )

    def _notices(
        self, survey: Survey, image: MetadataImage, expired: list[ExpiredTopic], *, now_ms: int
    ) -> list[str]:
        options = self._options
        topics = list(survey.chosen.topics.values())
        return [
            *notices_of(image, topics, self._node_count),
            *expiry_notices(
                survey,
                expired,
                keeps=options.keep_expired,
                read_only=not options.takes_over,
                now_ms=now_ms,
            ),
            *self._link_notices,
            *self._archive_notices(survey),
        ]

    def _read_owner(self, url: str) -> Link:
        owner = self._run(read_last_whole_link(self._store, notice=self._link_notices.append))
        if owner is None:
            raise ClientError(self._link_notices[0]) if self._link_notices else _no_archive(url)
        if self._run(link_numbers(self._store))[:1] != [0]:
            self._link_losses.append(
                f"{link_key(0)} is missing, as if {url} had only what was written while its drive "
                "was not mounted"
            )
        return owner

    def _refuse_future(self) -> None:
        """After midnight, `--at 23:50` means yesterday.

        The newest moment would have the mistake.
        """
        at = self._options.at
        if not isinstance(at, int) or at <= self._environment.clock.wall_ms() + FUTURE_MS_MAX:
            return
        listed = self._run(restorable_moments(self._store))
        if all(each.time_ms < at for each in listed):  # Otherwise the clocks differ.
            raise InvalidArgument(
                f"--at {iso_time(at)} is in the future. Give a date, a line of --list, or `latest`"
            )

    def _archive_notices(self, survey: Survey) -> list[str]:
        """Say whether the new cluster depends on the archive."""
        if self._options.download:
            return [
                (
                    "the new cluster has all records on its disks, and no backup. "
                    "Start it with --archive and an empty place to get one"
                )
            ]
        if not (remote := [each.name for each in survey.all() if each.lineage is not None]):
            return []
        where = (
            f"records of {counted(len(remote), 'partition')}, such as {remote[0]}, "
            "are only in the archive"
        )
        limit = "" if self._options.takes_over else ", as long as its owner keeps them"
        return [
            f"{where}, where the new cluster reads them{limit}. --download puts them on its disks"
        ]

    def _check_expired(self, expired: list[ExpiredTopic]) -> bool:
        """Raise ClientError if the options must say what becomes of expired records, and do not.

        A dry run returns True instead.
        """
        options = self._options
        urgent = [each for each in expired if each.needs_choice]
        if not urgent or options.keep_expired or options.drop_expired or not options.takes_over:
            return False
        if options.dry_run:
            return True
        advice = (
            "Add --keep-expired, which sets retention.ms=-1 for all topics with records, "
            "or --drop-expired"
        )
        raise ClientError(
            f"{expired_text(urgent)}. The new cluster would delete them, also from the archive. "
            f"{advice}"
        )

    def _access(self, state: State) -> Access | None:
        options = self._options
        if options.insecure or not (
            options.secure or options.security is not None or was_closed(state)
        ):
            return None
        try:
            return Access.create(
                (self._folder if options.dry_run else options.directory) / FOLDER,
                former=options.security,
            )
        except ConfigError as error:  # A package is missing.
            if options.secure or options.security is not None:
                raise
            raise ClientError(
                "the former cluster was closed, and only --insecure restores it without TLS; "
                f"{error}"
            ) from None

    def _access_notices(self, state: State, access: Access | None) -> list[str]:
        options = self._options
        if access is not None:
            return [
                access.notice(
                    options.directory / ("" if options.voters is None else "node-*") / FOLDER
                )
            ]
        return (
            [
                (
                    "the former cluster was closed, "
                    "but with --insecure this one asks for no login and applies no ACL"
                )
            ]
            if was_closed(state)
            else []
        )

    def _plan(
        self, surveyor: Surveyor, remote_metadata: NewTopic | None, generation: int
    ) -> tuple[Survey, Plan]:
        """Read the archive, and raise an error if it can't be restored as the options ask."""
        survey = self._run(surveyor.survey())
        # A listing may lack an object that a running cluster has written during it.
        if survey.losses or survey.damaged_moments:
            survey = self._run(surveyor.survey())
        survey.general_losses.extend(self._link_losses)
        if (
            (losses := survey.losses)
            and not self._options.accept_loss
            and not self._options.dry_run
        ):
            more = (
                f"; and {counted(len(losses) - LOSSES_NAMED_MAX, 'other problem')}"
                if len(losses) > LOSSES_NAMED_MAX
                else ""
            )
            advice = (
                "Put missing objects back, or restore the rest with --accept-loss. "
                "--dry-run shows where each partition would begin and end"
            )
            raise ClientError(
                f"the archive is incomplete: {'; '.join(losses[:LOSSES_NAMED_MAX])}{more}. {advice}"
            )
        if (
            (twins := survey.chosen.twins())
            and not self._options.dry_run
            and ignores_case(self._folder)
        ):
            problem = (
                f"the disk of {self._options.directory} ignores case, "
                f"so it can't have both the topics {' and '.join(twins)}"
            )
            raise ClientError(
                f"{problem}. Choose another disk, or leave one of them out with --topic"
            )
        for name, level in survey.state.image.features.items():
            check_level(r.FeatureLevelRecord(name=name, feature_level=level))
        _numbers(survey, generation)  # It raises an error if epochs or producer ids would overflow.
        return survey, make_plan(
            survey, remote_metadata, generation=generation, now_ms=self._environment.clock.wall_ms()
        )

    def _take_over(self, cluster_id: str, first_seen: Link) -> Link:
        """Make the new cluster the owner. `first_seen` was the newest link when the restore began.

        Without --yes, it raises ClientError if the present owner is still renewing its claim.
        """
        try:
            self._run(check_writable(self._store))
        except StoreError as error:
            advice = (
                "Nothing was taken over. Give this user write access, or restore with --read-only"
            )
            raise ClientError(f"the archive can't be written: {error}. {advice}") from None
        environment = self._environment
        silence_ms = _silence_ms(first_seen)
        age_ms = max(0, environment.clock.wall_ms() - first_seen.written_ms)
        if age_ms < silence_ms:
            used = (
                f"the cluster {first_seen.cluster_id} has used this archive "
                f"{duration_text(age_ms / 1000)} ago, and may still be running"
            )
            wait = (
                f"Waiting {duration_text(max(1, (silence_ms - age_ms) / 1000))} to find out; "
                "--yes skips that"
            )
            self._on_progress(
                Progress(f"{used}. {'It loses the archive now' if self._options.yes else wait}")
            )
        if first_seen.returns_to is not None and first_seen.cluster_id != cluster_id:
            restored = f"the cluster {first_seen.cluster_id} was restored from this archive"
            back = f"To use that one instead, do not start this one, and {RUN_TAKE} there"
            self._on_progress(Progress(f"{restored}, has not run yet, and loses it now. {back}"))
        if not self._options.yes:
            self._run(self._check_unused(first_seen, wait_ms=silence_ms - age_ms))
        self.is_taken = True  # It is set first, because a write that fails may have had its effect.
        self._run(repair_links(self._store))
        return self._run(
            take_over(
                self._store,
                cluster_id=cluster_id,
                now_ms=environment.clock.wall_ms(),
                random=environment.random,
            )
        )

    async def _check_unused(self, first_seen: Link, *, wait_ms: int) -> None:
        """Raise ClientError if the claim was renewed since the restore began, or is renewed within
        `wait_ms`.
        """
        clock = self._environment.clock
        end_ms = clock.monotonic_ms() + wait_ms
        while True:
            left_ms = end_ms - clock.monotonic_ms()
            if (
                owner := await read_last_whole_link(self._store, notice=lambda _: None)
                or first_seen
            ) != first_seen:
                raise ClientError(
                    f"the cluster {owner.cluster_id} is using this archive, "
                    "and could not archive any more after a restore. "
                    "Stop it, rehearse with --read-only, or take its archive with --yes"
                )
            if left_ms <= 0:
                return
            await clock.sleep_ms(min(left_ms, LOOK_MS))

    def _write(
        self,
        cluster: _NewCluster,
        survey: Survey,
        plan: Plan,
        image: MetadataImage,
        *,
        cluster_id: str,
        link: Link | None,
        generation: int,
    ) -> None:
        """Write the logs, and then the metadata as `bootstrap.checkpoint`.

        The first active controller copies that file to the metadata log, in one transaction.
        """
        environment = self._environment
        nodes = cluster.nodes
        numbers = _numbers(survey, generation)
        topics = dict(survey.chosen.topics)
        if cluster.remote_metadata is not None:
            topics[REMOTE_METADATA_TOPIC] = cluster.remote_metadata
        placed = place(topics.values(), self._options.node_ids)
        self._run(
            write_logs(
                environment,
                nodes,
                plan.logs,
                topics,
                placed,
                cluster_id=cluster_id,
                leader_epoch=numbers.leader_epoch,
                on_progress=self._on_progress,
            )
        )
        records = [
            *first_records(image, topics.values(), placed, numbers, node_count=len(nodes)),
            *([] if link is None else [link.first_record]),
        ]
        encoded = [r.encode(record, metadata_version=image.metadata_version) for record in records]
        for node in nodes:
            write_bootstrap_checkpoint(
                environment.files,
                node.metadata_directory,
                encoded,
                now_ms=environment.clock.wall_ms(),
            )


def _remove_retentions(survey: Survey, expired: list[ExpiredTopic]) -> None:
    topics = survey.chosen.topics
    for each in expired:
        topics[each.topic] = keeping_all(topics[each.topic], survey)


def _silence_ms(link: Link) -> int:
    """Return the time within which a running cluster adds the next link.

    A restored one that has never run adds none.
    """
    return (
        max(SILENCE_MS_MIN, int(min(link.period_ms, PERIOD_MS_MAX) * WAIT_PERIODS))
        if link.period_ms
        else 0
    )


def _numbers(survey: Survey, generation: int) -> Numbers:
    """Return the first leader epoch and producer id.

    They skip all that earlier owners may have used.
    """
    epoch_max = max([survey.chosen.epoch_max, *(partition.epoch_max for partition in survey.all())])
    generations = max(1, generation - survey.state.head.stamp.generation)
    return numbers_after(epoch_max, survey.state.image.next_producer_id, generations=generations)


def _former_settings(state: State) -> dict[str, str]:
    """Return the settings that the lost cluster had in its files.

    With the defaults, the new one might delete records.
    """
    dynamic = state.image.configs.get(ALL_BROKERS, EMPTY)
    settings = without_access(state.head.settings)
    return {
        name: value for name, value in settings.items() if is_carried(name) and name not in dynamic
    }
