"""Builds a new cluster from an archive, as `raftlog restore` does.

    result = restore_cluster(RestoreOptions(archive="s3://bucket/shop", directory=Path("new")))

`_Restorer.run` has the steps:

1. Prepare the keys and settings of the new nodes.
2. Read the archive and plan the new logs. Stop at any loss that the options do not accept.
3. Take the archive over, so that the former cluster can't change it. Then plan again.
4. Save the records after the restore point. Write the logs, and then the first metadata.
5. Report.

Nothing changes the archive before the takeover, so everything that can be checked is checked before
it. A dry run skips steps 3 and 4; `--read-only` and `--download` skip step 3. The new nodes can't
start until all steps have succeeded (see target_directory.py), so a restore that has failed can
simply be repeated.
"""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from raftlog.base.config.loading import load
from raftlog.base.config.node import Settings, key_of
from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ConfigError, ObjectUnreadable, RaftlogError, StoreError
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.text.display import counted, duration_text, iso_time
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_error
from raftlog.clients.connection.progress import OnProgress, Progress
from raftlog.node.broker.archive.claim import WAIT_PERIODS
from raftlog.node.broker.archive.renewals import PERIOD_MS_MAX
from raftlog.node.core.archive.owners import ALL_BROKERS, RUN_TAKE, Link, link_key
from raftlog.node.core.archive.state import ArchivedState, is_carried
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.features import check_level
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.quorum.disk.snapshots import write_bootstrap_checkpoint
from raftlog.node.storage.archive.archived_cluster import (
    link_numbers,
    read_last_whole_link,
    repair_links,
    take_over,
)
from raftlog.node.storage.directories.set_aside_logs import PREFIX as SET_ASIDE_PREFIX
from raftlog.node.storage.stores.opening import open_store
from raftlog.ops.local.files.archive_options import (
    ANY_NODE,
    URL,
    check_writable,
    settings_of_store,
    store_settings,
)
from raftlog.ops.local.files.node_files import (
    FOLDER,
    found_cluster_id,
    read_properties,
)
from raftlog.ops.restore import left_out
from raftlog.ops.restore.expiry import (
    ExpiredTopic,
    expired_text,
    expired_topics,
    expiry_notices,
    keeping_all,
)
from raftlog.ops.restore.logs import system_environment, write_logs
from raftlog.ops.restore.metadata import (
    NewTopic,
    Numbers,
    first_records,
    notices_of,
    numbers_after,
    place,
    stopping_mirrors,
)
from raftlog.ops.restore.plan import Plan, make_plan
from raftlog.ops.restore.report import (
    Findings,
    LeftOutRecords,
    about_topics,
    findings_of,
    harmed_topics,
)
from raftlog.ops.restore.restore_points import (
    LATEST,
    At,
    choose_basis,
    listed_restore_points,
    restorable_restore_points,
)
from raftlog.ops.restore.survey import Survey, Surveyor
from raftlog.ops.restore.topics import Selection, own_topic
from raftlog.ops.restore.unreadable import UnreadableAsDamaged

from .access import Access, was_secured, without_access
from .target_directory import (
    READ_ONLY,
    RestoreOptions,
    check_outside,
    filling,
    ignores_case,
    prepare_nodes,
)

__all__ = ["Restore", "RestoreOptions", "restore_cluster", "restore_points_of"]

LOSSES_NAMED_MAX: Final = 3
# A cluster without an archive gets no settings that begin with these.
ARCHIVE_SETTING_PREFIXES: Final = ("archive.", "log.remote.", "log.local.retention.")
# Even with a short renewal period, the archive coordinator may renew its claim this late.
SILENCE_MS_MIN: Final = 5000
CLAIM_POLL_MS: Final = 1000
FUTURE_MS_MAX: Final = 60_000  # A time for --at may come from a clock that is this far ahead.
TAKEN_OVER_ADVICE: Final = (
    "The archive may be taken over already, so repeat the restore. "
    f"To give it back to its former cluster instead, {RUN_TAKE} there"
)


@dataclass(frozen=True, kw_only=True)
class Restore:
    """The result of a restore.

    A dry run has no `cluster_id` and no `start_commands`. Its `needed_choices` are the options
    that a real restore would need, such as "--keep-expired or --drop-expired".
    """

    findings: Findings
    cluster_id: str | None
    start_commands: list[str]
    is_secure: bool
    needed_choices: list[str]
    # With `deleted` and without `topics`, the findings about those deleted topics.
    of_deleted: Findings | None = None

    @property
    def needs_choice(self) -> bool:
        return bool(self.needed_choices)


def restore_cluster(
    options: RestoreOptions, *, on_progress: OnProgress = lambda _: None
) -> Restore:
    """Write the directories of a new cluster.

    The call can be repeated after any failure.

    Args:
        options: The archive, the new directory, and what to restore.
        on_progress: Receives the progress of each step, and messages for the user.

    Raises:
        ClientError: The restore has failed. The message says so if the archive may have been taken
            over already. A KeyboardInterrupt gets the same text as a note.
    """
    restorer = None
    try:
        pairs = store_settings(
            options.archive, options.settings, tell=lambda text: on_progress(Progress(text))
        )
        check_outside(options.directory, pairs[URL])

        with contextlib.ExitStack() as stack:
            if options.dry_run:
                folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            else:
                folder = stack.enter_context(filling(options.directory))
            runner = stack.enter_context(asyncio.Runner())
            store = open_store(settings_of_store(pairs))
            stack.callback(lambda: runner.run(store.close()))
            if options.accept_loss or options.dry_run:
                store = UnreadableAsDamaged(store)

            restorer = _Restorer(options, runner, store, folder, on_progress)
            return restorer.run(pairs)
    except KeyboardInterrupt as interrupt:
        if restorer is not None and restorer.may_have_taken_over:
            interrupt.add_note(TAKEN_OVER_ADVICE)
        raise
    except (RaftlogError, ClientError, OSError) as error:
        explained = _as_client_error(error, options.directory)
        if restorer is not None and restorer.may_have_taken_over:
            raise ClientError(f"{explained}. {TAKEN_OVER_ADVICE}") from None
        raise explained from None


def _as_client_error(error: Exception, directory: Path) -> ClientError:
    if isinstance(error, ObjectUnreadable):
        return ClientError(f"{error}. If this lasts, restore the rest with --accept-loss")
    if isinstance(error, OSError):
        return file_error(error.filename or directory, error)
    return error if isinstance(error, ClientError) else ClientError(str(error))


def restore_points_of(
    archive: str,
    settings: Mapping[str, str] | None = None,
    *,
    at: At = None,
    on_progress: OnProgress = lambda _: None,
) -> list[int]:
    """Return the times of the restorable restore points up to `at`, in milliseconds, oldest first.

    Raises ClientError.
    """

    async def read(store: ObjectStore, url: str) -> list[int]:
        try:
            if not await link_numbers(store):
                raise _no_archive(url)
            return [each.time_ms for each in await listed_restore_points(store, at)]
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
    """The configuration of the cluster that a restore writes."""

    nodes: list[Settings]  # Empty in a dry run.
    settings: Settings  # The settings that the first node has, or would have.
    former_state: ArchivedState  # The archived state on which the settings are based.
    start_commands: list[str]
    access: Access | None  # None for a cluster without TLS and logins.
    remote_metadata: NewTopic | None  # `__remote_log_metadata`. None without an archive.


@dataclass(frozen=True, kw_only=True)
class _Planned:
    """One reading of the archive, and the plan that follows from it."""

    survey: Survey
    plan: Plan
    generation: int  # The generation of the new cluster.
    expired: list[ExpiredTopic]
    expired_at_ms: int  # The time for which `expired` was computed.


class _Restorer:
    """Runs one restore. Read `run` first; the other methods follow in the order of its steps."""

    def __init__(
        self,
        options: RestoreOptions,
        runner: asyncio.Runner,
        store: ObjectStore,
        folder: Path,
        on_progress: OnProgress,
    ) -> None:
        self.may_have_taken_over = False
        self._options = options
        self._run = runner.run
        self._store = store
        self._folder = folder
        self._on_progress = on_progress
        self._environment = system_environment()
        self._node_count = len(options.node_ids)
        self._link_notices: list[str] = []
        self._link_losses: list[str] = []
        self._needed_choices: list[str] = []
        self._notices: list[str] = []

    def run(self, archive_settings: Mapping[str, str]) -> Restore:
        owner = self._read_owner(archive_settings[URL])
        self._refuse_future_time()
        cluster = self._prepare_nodes(archive_settings)

        surveyor = self._surveyor(cluster.settings)
        planned = self._plan(surveyor, cluster, owner.generation + 1)
        self._require_consistent_cut(planned)
        self._require_expiry_choice(planned.expired)
        later = self._download_later(planned.survey)

        cluster_id = _read_cluster_id(cluster)  # None in a dry run.
        link = None
        if cluster_id is not None and self._options.takes_over:
            link = self._take_over(cluster_id, owner)
            # Plan again. Until the takeover, the former cluster could still upload and delete.
            # Keep the time of the first plan, so that no more records count as expired meanwhile.
            planned = self._plan(surveyor, cluster, link.generation, planned.expired_at_ms)
            later = self._download_later(planned.survey)

        saved = None if later is None else self._save_later(later)
        if self._options.keep_expired:
            _remove_retentions(planned)
        image = _with_new_credentials(planned.survey.state, cluster.access)
        if cluster_id is not None:
            self._write_nodes(cluster, planned, image, cluster_id=cluster_id, link=link)

        return self._report(cluster, planned, image, cluster_id, saved)

    # --- 1. Prepare the nodes ---

    def _read_owner(self, url: str) -> Link:
        """Return the newest intact link, which names the archive's owner."""
        owner = self._run(read_last_whole_link(self._store, notice=self._link_notices.append))
        if owner is None:
            raise ClientError(self._link_notices[0]) if self._link_notices else _no_archive(url)
        has_first_link = self._run(link_numbers(self._store))[:1] == [0]
        if not has_first_link:
            self._link_losses.append(
                f"{link_key(0)} is missing, as if {url} had only what was written while its drive "
                "was not mounted"
            )
        return owner

    def _refuse_future_time(self) -> None:
        """Raise InvalidArgument if --at is in the future.

        A user who types `--at 23:50` after midnight means yesterday. Today's 23:50 would select the
        newest restore point, which contains the mistake that the user wants to undo.
        """
        at = self._options.at
        if not isinstance(at, int) or at <= self._environment.clock.wall_ms() + FUTURE_MS_MAX:
            return
        # If a restore point is at least as late, the cluster's clock was ahead, and the time is
        # valid.
        restore_points = self._run(restorable_restore_points(self._store))
        if all(restore_point.time_ms < at for restore_point in restore_points):
            raise InvalidArgument(
                f"--at {iso_time(at)} is in the future. Give a date, a line of --list, or `latest`"
            )

    def _prepare_nodes(self, archive_settings: Mapping[str, str]) -> _NewCluster:
        """Write the keys and settings of the nodes. A dry run only computes the settings."""
        options = self._options
        state = self._run(choose_basis(self._store, options.at)).state
        access = self._create_access(state)
        pairs = self._new_settings(state, access, archive_settings)

        nodes: list[Settings] = []
        commands: list[str] = []
        if options.dry_run:
            relevant = {
                name: value
                for name, value in pairs.items()
                if is_carried(name) or key_of(name) is None
            }
            settings = load(ANY_NODE, overrides=relevant)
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
            former_state=state,
            start_commands=commands,
            access=access,
            remote_metadata=remote_metadata,
        )

    def _create_access(self, state: ArchivedState) -> Access | None:
        """Create the keys and passwords, or return None if the new cluster is not secured."""
        options = self._options
        is_requested = options.secure or options.security is not None
        if options.insecure or not (is_requested or was_secured(state)):
            return None
        parent = self._folder if options.dry_run else options.directory
        try:
            return Access.create(parent / FOLDER, former=options.security)
        except ConfigError as error:  # A package is missing.
            if is_requested:
                raise
            raise ClientError(
                "the former cluster used TLS, logins or ACLs, "
                f"and only --insecure restores it without TLS; {error}"
            ) from None

    def _new_settings(
        self, state: ArchivedState, access: Access | None, archive_settings: Mapping[str, str]
    ) -> dict[str, str]:
        """Return the settings that all nodes share. Each source overrides those before it."""
        pairs = _former_settings(state)
        if access is not None:
            pairs.update(access.settings(state))
        pairs.update(self._options.settings)
        pairs.update(archive_settings)
        if self._options.download:
            return {
                name: value
                for name, value in pairs.items()
                if not name.startswith(ARCHIVE_SETTING_PREFIXES)
            }
        if self._options.read_only:
            pairs[READ_ONLY] = "true"
        return pairs

    # --- 2. Read the archive, and plan ---

    def _surveyor(self, settings: Settings) -> Surveyor:
        options = self._options
        selection = Selection(
            topics=options.topics,
            deleted=options.deleted,
            at=options.at,
            cuts=not options.keep_later,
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

    def _plan(
        self,
        surveyor: Surveyor,
        cluster: _NewCluster,
        generation: int,
        expired_at_ms: int | None = None,
    ) -> _Planned:
        """Read the archive and plan the logs. Raise an error if the options can't be satisfied.

        Expired records are computed for `expired_at_ms`, by default the present time.
        """
        survey = self._survey(surveyor)
        self._refuse_unaccepted_loss(survey)
        self._refuse_case_conflict(survey)
        _refuse_unusable_metadata(survey, generation)

        clock = self._environment.clock
        plan = make_plan(
            survey, cluster.remote_metadata, generation=generation, now_ms=clock.wall_ms()
        )
        if expired_at_ms is None:
            expired_at_ms = clock.wall_ms()
        return _Planned(
            survey=survey,
            plan=plan,
            generation=generation,
            expired=expired_topics(survey, now_ms=expired_at_ms, keeps=self._options.keep_expired),
            expired_at_ms=expired_at_ms,
        )

    def _survey(self, surveyor: Surveyor) -> Survey:
        survey = self._run(surveyor.survey())
        # A listing may miss an object that a running cluster writes at the same time. So a loss
        # counts only after a second reading.
        if survey.losses or survey.damaged_moments:
            survey = self._run(surveyor.survey())
        survey.general_losses.extend(self._link_losses)
        return survey

    def _refuse_unaccepted_loss(self, survey: Survey) -> None:
        losses = survey.losses
        if not losses or self._options.accept_loss or self._options.dry_run:
            return
        named = "; ".join(losses[:LOSSES_NAMED_MAX])
        if len(losses) > LOSSES_NAMED_MAX:
            named += f"; and {counted(len(losses) - LOSSES_NAMED_MAX, 'other problem')}"
        raise ClientError(
            f"the archive is incomplete: {named}. "
            "Put missing objects back, or restore the rest with --accept-loss. "
            "--dry-run shows where each partition would begin and end"
        )

    def _refuse_case_conflict(self, survey: Survey) -> None:
        """Raise ClientError if two topics would share a directory on a case-insensitive disk."""
        twins = survey.chosen.twins()
        if twins and not self._options.dry_run and ignores_case(self._folder):
            raise ClientError(
                f"the disk of {self._options.directory} ignores case, "
                f"so it can't have both the topics {' and '.join(twins)}. "
                "Choose another disk, or leave one of them out with --topic"
            )

    def _require_choice(self, choice: str, problem: str) -> None:
        """Raise ClientError, because the user must choose an option. A dry run only notes that."""
        if not self._options.dry_run:
            raise ClientError(problem)
        self._needed_choices.append(choice)

    def _require_consistent_cut(self, planned: _Planned) -> None:
        """Let the user choose if a cut would leave out too much, or if there is no cut."""
        survey = planned.survey
        if self._options.at is not None or self._options.keep_later:
            return
        if survey.restore_point is None and planned.plan.torn:
            choice = "--keep-later"
            problem = (
                "the archive has no restore point, and may have only parts of the last "
                "transactions. Add --keep-later to restore each partition as it was last archived. "
                "--dry-run lists these transactions"
            )
        elif survey.restore_point is not None and (waited_ms := left_out.overdue_ms(survey)):
            choice = "--keep-later or --at latest"
            later = [each for each in survey.later if each.offsets]
            problem = (
                f"the newest restore point is from {iso_time(survey.restore_point.time_ms)}, so a "
                f"cut there would leave out the last {duration_text(waited_ms / 1000)} of records: "
                f"{counted(sum(len(each.offsets) for each in later), 'offset')} in "
                f"{counted(len(later), 'partition')}. Add --keep-later to restore them too, "
                "although transactions may then be torn. Or add --at latest to return to that "
                "restore point, also with the topics, users and ACLs"
            )
        else:
            return
        self._require_choice(choice, problem)
        self._notices.append(problem)

    def _require_expiry_choice(self, expired: list[ExpiredTopic]) -> None:
        """Let the user choose between --keep-expired and --drop-expired, if that is needed."""
        options = self._options
        urgent = [topic for topic in expired if topic.needs_choice]
        has_chosen = options.keep_expired or options.drop_expired
        # A cluster that does not own the archive can't delete records from it.
        if not urgent or has_chosen or not options.takes_over:
            return
        self._require_choice(
            "--keep-expired or --drop-expired",
            f"{expired_text(urgent)}. The new cluster would delete them, also from the archive. "
            "Add --keep-expired, which sets retention.ms=-1 for all topics with records, "
            "or --drop-expired",
        )

    def _download_later(self, survey: Survey) -> list[left_out.LeftOut] | None:
        """Download the records that the cut leaves out, or return None if they are not needed.

        They may be those of many days. So a dry run does not read them if they are overdue. With
        --at, they are read only if the new cluster would delete them, without --accept-loss.
        """
        options = self._options
        if options.at is None:
            is_needed = not (options.dry_run and left_out.overdue_ms(survey))
        else:
            is_endangered = options.at == LATEST and options.takes_over and not options.dry_run
            is_needed = is_endangered and not options.accept_loss
        if not is_needed:
            return None
        return self._run(left_out.download_left_out(survey, self._on_progress))

    # --- 3. Take the archive over ---

    def _take_over(self, cluster_id: str, first_seen: Link) -> Link:
        """Make the new cluster the owner. `first_seen` was the newest link when the restore began.

        Without --yes, raises ClientError if the present owner is still renewing its claim.
        """
        environment = self._environment
        self._refuse_unwritable_store()

        silence_ms = _silence_ms(first_seen)
        age_ms = max(0, environment.clock.wall_ms() - first_seen.written_ms)
        self._warn_about_owner(first_seen, cluster_id, age_ms=age_ms, silence_ms=silence_ms)
        if not self._options.yes:
            self._run(self._refuse_running_owner(first_seen, wait_ms=silence_ms - age_ms))

        # Set this before the writes: one that reports a failure may still have taken effect.
        self.may_have_taken_over = True
        self._run(repair_links(self._store))
        return self._run(
            take_over(
                self._store,
                cluster_id=cluster_id,
                now_ms=environment.clock.wall_ms(),
                random=environment.random,
            )
        )

    def _refuse_unwritable_store(self) -> None:
        try:
            self._run(check_writable(self._store))
        except StoreError as error:
            raise ClientError(
                f"the archive can't be written: {error}. "
                "Nothing was taken over. Give this user write access, or restore with --read-only"
            ) from None

    def _warn_about_owner(
        self, owner: Link, cluster_id: str, *, age_ms: int, silence_ms: int
    ) -> None:
        """Tell the user if the owner may be running, or is a restored cluster that has not run."""
        if age_ms < silence_ms:
            used = (
                f"the cluster {owner.cluster_id} has used this archive "
                f"{duration_text(age_ms / 1000)} ago, and may still be running"
            )
            if self._options.yes:
                action = "It loses the archive now"
            else:
                wait = duration_text(max(1, (silence_ms - age_ms) / 1000))
                action = f"Waiting {wait} to find out; --yes skips that"
            self._on_progress(Progress(f"{used}. {action}"))
        if owner.returns_to is not None and owner.cluster_id != cluster_id:
            restored = f"the cluster {owner.cluster_id} was restored from this archive"
            advice = f"To use that one instead, do not start this one, and {RUN_TAKE} there"
            self._on_progress(Progress(f"{restored}, has not run yet, and loses it now. {advice}"))

    async def _refuse_running_owner(self, first_seen: Link, *, wait_ms: int) -> None:
        """Raise ClientError if a link newer than `first_seen` exists or appears in `wait_ms`."""
        clock = self._environment.clock
        end_ms = clock.monotonic_ms() + wait_ms
        while True:
            # Read the clock first, so that the last read of the link begins after the deadline.
            left_ms = end_ms - clock.monotonic_ms()
            owner = await read_last_whole_link(self._store, notice=lambda _: None) or first_seen
            if owner != first_seen:
                raise ClientError(
                    f"the cluster {owner.cluster_id} is using this archive, "
                    "and could not archive any more after a restore. "
                    "Stop it, rehearse with --read-only, or take its archive with --yes"
                )
            if left_ms <= 0:
                return
            await clock.sleep_ms(min(left_ms, CLAIM_POLL_MS))

    # --- 4. Write the nodes ---

    def _save_later(self, later: Sequence[left_out.LeftOut]) -> list[LeftOutRecords]:
        """Set aside the records that are left out, and say so. A dry run only counts them."""
        options = self._options
        folder = options.directory / left_out.FOLDER
        counts = [(each, count) for each in later if (count := each.count_records())]
        self._notices += (
            f"{each.later.name}, after the restore point: {problem}"
            for each in later
            for problem in (*each.later.losses, *each.later.notices)
        )
        if not counts:
            return []

        notice = (
            f"the restore leaves out {counted(sum(count for _, count in counts), 'record')} "
            f"in {counted(len(counts), 'partition')}, which are after the restore point, "
            "and which `lost` includes"
        )
        if options.dry_run:
            notice += ". --keep-later restores them too, although transactions may then be torn"
        else:
            places = self._set_aside([each for each, _ in counts], folder)
            notice += f". They are saved in {places}"
            if not all(each.is_internal for each, _ in counts):
                pattern = folder / f"{SET_ASIDE_PREFIX}*"
                command = shell_command("raftlog", "log", "restore", pattern)
                notice += f". To append them to their topics: {command}"
        self._notices.append(notice)
        return [
            LeftOutRecords(
                topic=each.later.name.topic,
                partition=each.later.name.partition,
                records=count,
                directory=None if options.dry_run else str(folder / each.directory_name),
            )
            for each, count in counts
        ]

    def _set_aside(self, later: Sequence[left_out.LeftOut], folder: Path) -> str:
        """Write the records into a folder and into the archive. Return where they are."""
        files = self._environment.files
        self._run(
            left_out.set_aside(files, folder, later, now_ms=self._environment.clock.wall_ms())
        )
        if not self._options.takes_over:
            return str(folder)
        try:
            self._run(left_out.upload(self._store, files, folder, later, self._on_progress))
        except StoreError as error:  # A full store must not prevent the restore.
            return f"{folder}, and only there ({error})"
        return f"{folder} and in the archive"

    def _write_nodes(
        self,
        cluster: _NewCluster,
        planned: _Planned,
        image: MetadataImage,
        *,
        cluster_id: str,
        link: Link | None,
    ) -> None:
        """Write the logs, and then the metadata as `bootstrap.checkpoint`.

        The first active controller copies that file to the metadata log, in one transaction.
        """
        environment = self._environment
        nodes = cluster.nodes
        numbers = _first_numbers(planned.survey, planned.generation)
        topics = dict(planned.survey.chosen.topics)
        if not planned.survey.is_one_restore_point():
            topics = {
                name: stopping_mirrors(topic, cluster_id=cluster_id)
                for name, topic in topics.items()
            }
        if cluster.remote_metadata is not None:
            topics[REMOTE_METADATA_TOPIC] = cluster.remote_metadata
        placed = place(topics.values(), self._options.node_ids)

        self._run(
            write_logs(
                environment,
                nodes,
                planned.plan.logs,
                topics,
                placed,
                cluster_id=cluster_id,
                leader_epoch=numbers.leader_epoch,
                on_progress=self._on_progress,
            )
        )

        records = list(
            first_records(image, topics.values(), placed, numbers, node_count=len(nodes))
        )
        if link is not None:
            records.append(link.first_record)
        encoded = [r.encode(record, metadata_version=image.metadata_version) for record in records]
        for node in nodes:
            write_bootstrap_checkpoint(
                environment.files,
                node.metadata_directory,
                encoded,
                now_ms=environment.clock.wall_ms(),
            )

    # --- 5. Report ---

    def _report(
        self,
        cluster: _NewCluster,
        planned: _Planned,
        image: MetadataImage,
        cluster_id: str | None,
        saved: Sequence[LeftOutRecords] | None,
    ) -> Restore:
        options = self._options
        survey = planned.survey
        notices = [
            *self._notices,
            *self._access_notices(cluster),
            *notices_of(image, list(survey.chosen.topics.values()), self._node_count),
            *expiry_notices(
                survey,
                planned.expired,
                keeps=options.keep_expired,
                read_only=not options.takes_over,
                now_ms=planned.expired_at_ms,
            ),
            *self._link_notices,
            *self._archive_notices(survey),
        ]
        report = partial(
            findings_of,
            survey,
            planned.plan,
            survey.state.image,
            notices,
            planned.expired,
            takes_over=options.takes_over,
            left_out=saved,
        )
        findings = report()
        of_deleted = None
        if survey.chosen.undeleted and not options.topics:
            shown = set(survey.chosen.undeleted)
            if options.takes_over:
                # The new cluster replaces the old one, so what other topics lose matters, too.
                shown |= harmed_topics(findings)
            of_deleted = about_topics(report(only=shown), shown)
        return Restore(
            findings=findings,
            of_deleted=of_deleted,
            cluster_id=cluster_id,
            start_commands=cluster.start_commands,
            is_secure=cluster.access is not None,
            needed_choices=self._needed_choices,
        )

    def _access_notices(self, cluster: _NewCluster) -> list[str]:
        options = self._options
        if cluster.access is not None:
            parent = options.directory if options.voters is None else options.directory / "node-*"
            return [cluster.access.notice(parent / FOLDER)]
        if was_secured(cluster.former_state):
            notice = (
                "the former cluster used TLS, logins or ACLs, "
                "but with --insecure this one asks for no login and applies no ACL"
            )
            return [notice]
        return []

    def _archive_notices(self, survey: Survey) -> list[str]:
        """Say whether the new cluster depends on the archive."""
        if self._options.download:
            notice = (
                "the new cluster has all records on its disks, and no backup. "
                "Start it with --archive and an empty place to get one"
            )
            return [notice]
        remote = [partition.name for partition in survey.all() if partition.lineage is not None]
        if not remote:
            return []
        where = (
            f"records of {counted(len(remote), 'partition')}, such as {remote[0]}, "
            "are only in the archive"
        )
        limit = "" if self._options.takes_over else ", as long as its owner keeps them"
        return [
            f"{where}, where the new cluster reads them{limit}. --download puts them on its disks"
        ]


def _read_cluster_id(cluster: _NewCluster) -> str | None:
    """Return the id that the prepared nodes have, or None in a dry run."""
    if not cluster.nodes:
        return None
    return found_cluster_id(Path(cluster.settings.metadata_directory))


def _refuse_unusable_metadata(survey: Survey, generation: int) -> None:
    """Raise an error for an unsupported feature level, or if epochs or ids would overflow."""
    for name, level in survey.state.image.features.items():
        check_level(r.FeatureLevelRecord(name=name, feature_level=level))
    _first_numbers(survey, generation)


def _remove_retentions(planned: _Planned) -> None:
    """Set retention.ms=-1 for the topics in `planned.expired`."""
    topics = planned.survey.chosen.topics
    for expired in planned.expired:
        topics[expired.topic] = keeping_all(topics[expired.topic], planned.survey)


def _with_new_credentials(state: ArchivedState, access: Access | None) -> MetadataImage:
    return state.image if access is None else access.image(state)


def _silence_ms(link: Link) -> int:
    """Return the time within which a running owner writes the link after this one.

    It is 0 for a restored cluster that has never run, because that renews nothing.
    """
    if not link.period_ms:
        return 0
    return max(SILENCE_MS_MIN, int(min(link.period_ms, PERIOD_MS_MAX) * WAIT_PERIODS))


def _first_numbers(survey: Survey, generation: int) -> Numbers:
    """Return the first leader epoch and producer id of the new cluster.

    Both are above all values that earlier owners of the archive may have used.
    """
    epoch_max = max([survey.chosen.epoch_max, *(partition.epoch_max for partition in survey.all())])
    generations = max(1, generation - survey.state.head.stamp.generation)
    return numbers_after(epoch_max, survey.state.image.next_producer_id, generations=generations)


def _former_settings(state: ArchivedState) -> dict[str, str]:
    """Return the settings that the lost cluster had in its files.

    The new cluster needs them: with the defaults, it might delete records.
    """
    dynamic = state.image.configs.get(ALL_BROKERS, EMPTY)
    settings = without_access(state.head.settings)
    return {
        name: value for name, value in settings.items() if is_carried(name) and name not in dynamic
    }
