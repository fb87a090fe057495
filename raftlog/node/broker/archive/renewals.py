"""The archive coordinator claims the archive for its cluster, and renews the claim regularly.

`node/core/archive/owners.py` describes the chain of links. A renewal first commits a random token
to the metadata log, and then creates the next link with that token in the store. In this order, a
cluster always has the token of each link that it has made.

A clone from before a renewal lacks that token, so the archive refuses it. After a start of the
whole cluster, the coordinator can't know whether its own cluster is a clone. So it waits before its
first renewal, and a running original renews first.

This module also carries out `archive.claim=new` and `archive.claim=take`. Both begin a new
generation of the archive.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from raftlog.base.config.archive import CLAIM_SETTING
from raftlog.base.config.node import Settings
from raftlog.base.errors import ApiError, RequestTimedOut, StoreError, error_for
from raftlog.base.ids import BrokerEpoch, TopicId
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.checks import has_records, lacking, sizes_below
from raftlog.node.broker.archive.claim import WAIT_PERIODS, Refused
from raftlog.node.broker.archive.claim_overrides import ClaimOverrides, request_of
from raftlog.node.broker.archive.removals import SEGMENTS_PER_STEP, Removals, some_segments
from raftlog.node.broker.cluster.controller_channel import ControllerRequests
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.archive import takes
from raftlog.node.core.archive.envelope import pack
from raftlog.node.core.archive.objects import topic_of
from raftlog.node.core.archive.owners import (
    MISSING,
    NEW,
    NOT_FOUND,
    TAKE,
    Link,
    Token,
    generation_of,
    has_claimed,
    link_key,
    may_take_back,
    refusal,
    tokens_of,
)
from raftlog.node.core.archive.segments import RemoteSegment
from raftlog.node.core.archive.takes import Take, take_key
from raftlog.node.core.controller.config_changes import Operation
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.records import RESOURCE_BROKER
from raftlog.node.storage.archive.archived_cluster import add_link, link_numbers, read_owner

CLAIMING: Final = "claiming the archive"
PERIOD_MS_MIN: Final = 250
PERIOD_MS_MAX: Final = 60_000
RETRY_MS_MAX: Final = 5000
COMMIT_TIMEOUT_MS: Final = 10_000
LINKS_KEPT: Final = 4  # Besides link 0. Up to twice as many exist.
# This many attempts in a row may fail without a report, unless the archive is refused.
QUIET_FAILURES: Final = 2

logger = logging.getLogger(__name__)


def period_ms(settings: Settings) -> int:
    """Return the time between two renewals."""
    return max(PERIOD_MS_MIN, min(PERIOD_MS_MAX, settings.archive_interval_ms // 5))


def _newest_epoch(image: MetadataImage) -> BrokerEpoch:
    return max((broker.epoch for broker in image.brokers.values()), default=0)


class Renewals:
    def __init__(
        self,
        archive: Archive,
        removals: Removals,
        metadata: MetadataFollower,
        controller: ControllerRequests,
    ) -> None:
        self._archive = archive
        self._removals = removals
        self._metadata = metadata
        self._controller = controller
        self._overrides = ClaimOverrides(metadata, archive.claim.cluster_id)
        # The last token. A retry uses it again, so that an outage adds nothing to the metadata log.
        self._pending: Token | None = None
        # The token of a link from before this broker's start, and when it was first seen.
        self._awaited_token: Token | None = None
        self._awaited_ms = 0

    async def run(self) -> None:
        archive = self._archive
        failure_count = 0
        while True:
            occasion = self._occasion()
            due_ms = archive.clock.monotonic_ms()
            try:
                if archive.claim.is_coordinator:
                    due_ms += await self._step()
                else:
                    self._overrides.forget()
                    due_ms += min(RETRY_MS_MAX, period_ms(archive.settings) // 5)
                archive.succeeded(CLAIMING)
                failure_count = 0
            except StoreError as error:
                failure_count += 1
                self._report_failure(error, failure_count)
                backoff_ms = min(RETRY_MS_MAX, 50 * 2 ** min(failure_count, 10))
                due_ms = archive.clock.monotonic_ms() + min(backoff_ms, period_ms(archive.settings))
            with suppress(RequestTimedOut):
                timeout_ms = max(0, due_ms - archive.clock.monotonic_ms())
                await self._metadata.wait_for(
                    lambda _, seen=occasion: self._occasion() != seen,  # type: ignore[misc]
                    timeout_ms=timeout_ms,
                )

    def _report_failure(self, error: StoreError, failure_count: int) -> None:
        """Report a refusal at once, and other errors when they repeat."""
        archive = self._archive
        if isinstance(error, Refused):
            if self._overrides.ignored:
                error = type(error)(f"{error}. {self._overrides.ignored}")
            if archive.problems.get(CLAIMING) != str(error):
                archive.problems.pop(CLAIMING, None)  # So that the new reason is logged, too.
            archive.failed(CLAIMING, error, kind=problem_kinds.CLAIM)
        else:
            self._overrides.forget()
            if failure_count > QUIET_FAILURES:
                archive.failed(CLAIMING, error, kind=problem_kinds.CLAIM)

    def _occasion(self) -> tuple[object, ...]:
        """Return the values whose change makes the next step due at once.

        The newest broker epoch is one, because a broker that has just registered waits for a
        renewal.
        """
        image = self._metadata.image
        return (
            self._archive.claim.is_coordinator,
            _newest_epoch(image),
            request_of(image),
            period_ms(self._archive.settings),
        )

    async def _step(self) -> int:
        """Carry out a claim override if there is one, and add the next link if this cluster may.

        Return the time from the start of this step to the next. Raises StoreError.
        """
        archive = self._archive
        claim = self._archive.claim
        if request := request_of(self._metadata.image):
            # Remove the override first. It may give up records, so it must never run twice.
            await self._configure({CLAIM_SETTING: None}, until=lambda image: not request_of(image))
            try:
                await self._obey(request)
            except StoreError as error:
                logger.warning(
                    "%s=%s has failed, and is not tried again: %s", CLAIM_SETTING, request, error
                )
                raise

        found = await read_owner(archive.store)
        self._overrides.note(found)
        tokens = tokens_of(self._metadata.image)
        if found is None and not has_claimed(tokens):
            await self._begin(tokens, is_asked=False)
            return 0
        if found is not None and refusal(found, tokens, claim.cluster_id) is None:
            owner = found
        else:
            # This broker's metadata may only be lagging. `own_link` waits for it, or raises.
            owner = await claim.own_link(must_be_witnessed=False)
        self._overrides.note(owner)
        if not claim.is_witnessed(owner) and (left_ms := self._wait_left_ms(owner)) > 0:
            return left_ms
        return await self._renew(owner)

    async def _renew(self, owner: Link) -> int:
        """Add the link after `owner`, delete old tokens and links, and return the period."""
        archive = self._archive
        obsolete = [
            token.config_name
            for token in tokens_of(self._metadata.image)
            if (token.generation, token.number) < (owner.generation, owner.number - 1)
        ]
        period = period_ms(archive.settings)
        token = await self._commit(owner.generation, owner.number + 1, obsolete)
        await self._add(token, former_ids=owner.former_ids, taken=owner.takes, period_ms=period)
        if (owner.number + 1) % LINKS_KEPT == 0:
            numbers = await link_numbers(archive.store)
            # Link 0 stays, because it shows that the store has an archive.
            old = [number for number in numbers if 0 < number <= owner.number - LINKS_KEPT]
            await archive.store.delete([link_key(number) for number in old])
        return period

    async def _obey(self, request: str) -> None:
        """Carry out a claim override that was just removed, if it applies. Raises StoreError."""
        found = await read_owner(self._archive.store)
        cluster_id = self._archive.claim.cluster_id
        tokens = tokens_of(self._metadata.image)
        if not self._overrides.note(found):
            self._overrides.ignore(
                request,
                (
                    "the archive coordinator had not yet seen the present state of the archive. "
                    "Give it again if it still applies"
                ),
            )
        elif request == NEW and found is None:
            await self._begin(tokens, is_asked=True)
        elif request == NEW:
            self._overrides.ignore(request, "the place is not empty")
        elif found is not None and may_take_back(found, tokens, cluster_id):
            # All objects are still this cluster's.
            logger.warning(
                "taking the archive back from the restored cluster %s, as %s=%s asks",
                found.cluster_id,
                CLAIM_SETTING,
                TAKE,
            )
            await self._forget_missing()
            await self._begin_generation(found)
        elif found is None or found.cluster_id != cluster_id:
            self._overrides.ignore(request, "the place has no archive that this cluster may take")
        elif found.token in tokens:
            # This cluster is already the owner, so the override only repairs the archive.
            await self._forget_missing()
            await self._begin_generation(found)
        else:
            logger.warning(
                "taking the archive from a copy of this cluster, as %s=%s asks", CLAIM_SETTING, TAKE
            )
            await self._take(found, generation=self._generation_after(found))

    async def _begin_generation(self, owner: Link) -> None:
        """Try to add a link with a new generation, in which leaders write all backups again."""
        token = await self._commit(self._generation_after(owner), owner.number + 1, ())
        await self._add(token, former_ids=owner.former_ids, taken=owner.takes, period_ms=0)

    def _generation_after(self, owner: Link) -> int:
        # A retry must get the same generation, so its own pending token does not count.
        tokens = tokens_of(self._metadata.image).keys() - {self._pending}
        return max(owner.generation, generation_of(tokens)) + 1

    def _wait_left_ms(self, owner: Link) -> int:
        """Return how much longer a running original gets to renew this link."""
        now_ms = self._archive.clock.monotonic_ms()
        wait_ms = int(owner.period_ms * WAIT_PERIODS)
        if self._awaited_token != owner.token:
            self._awaited_token = owner.token
            self._awaited_ms = now_ms
            if wait_ms:
                logger.info(
                    "uploads begin in %.0f s, unless a copy of this cluster uses the archive",
                    wait_ms / 1000,
                )
        return self._awaited_ms + wait_ms - now_ms

    async def _take(self, owner: Link, *, generation: int) -> None:
        """Take the archive from a clone of this cluster.

        First write a take: an object that tells later restores which segments are this cluster's.
        Then try to add the link after `owner`, which refers to it.
        """
        archive = self._archive
        store = self._archive.store
        await self._forget_missing()
        token = await self._commit(generation, owner.number + 1, ())

        ids: dict[TopicId, list[bytes]] = {
            topic_id: [] for topic_id in self._metadata.image.topic_names
        }
        for remote in list((await archive.topic.sync()).partitions.values()):
            if remote.name.topic_id in ids:
                ids[remote.name.topic_id] += [
                    *remote.unfinished,
                    *(segment.id for segment in remote.finished),
                ]
                await asyncio.sleep(0)
        content = pack(
            Take(
                generation=generation,
                segments={topic_id: frozenset(own) for topic_id, own in ids.items()},
            ),
            version=takes.VERSION,
        )

        await store.put(take_key(token), content)
        # Otherwise the write and its check could both go to a drive that is not mounted.
        await archive.claim.require_archive()
        if await store.size(take_key(token)) != len(content):
            raise StoreError(f"the archive has only a part of {take_key(token)}")
        await self._add(
            token, former_ids=owner.former_ids, taken=(*owner.takes, token), period_ms=0
        )

    async def _forget_missing(self) -> None:
        """Remove the segments that the store lacks from the catalog.

        The leaders then upload the records that they still have again.

        A damaged segment with a complete `.log` may be the only place of its records, so it is only
        marked. Marking comes last, because a marked segment is deleted as soon as the catalog has
        others with its records, and those others might be missing.
        """
        archive = self._archive
        # Take the segments before the listing, which may lack those that are uploaded later.
        known = [
            (remote.name, list(remote.finished))
            for remote in (await archive.topic.sync()).partitions.values()
        ]
        sizes = await sizes_below(archive, "")
        if link_key(0) not in sizes:
            raise archive.claim.refused(NOT_FOUND, is_missing=True)
        for name, segments in known:
            kept: list[RemoteSegment] = []
            for start in range(0, len(segments), SEGMENTS_PER_STEP):
                missing: list[RemoteSegment] = []
                some = segments[start : start + SEGMENTS_PER_STEP]
                for segment in await lacking(archive, name, some, sizes):
                    if await has_records(archive, name, segment, sizes):
                        kept.append(segment)
                    else:
                        missing.append(segment)
                if missing:
                    offsets = missing[0].start_offset, missing[-1].end_offset - 1
                    logger.warning(
                        "the archive lacks records of %s between the offsets %d and %d: "
                        "those on no disk are lost",
                        name,
                        *offsets,
                    )
                    await self._removals.forget(name, missing)
            for start in range(0, len(kept), SEGMENTS_PER_STEP):
                await self._removals.mark(name, kept[start : start + SEGMENTS_PER_STEP])

    async def _add(
        self, token: Token, *, former_ids: tuple[str, ...], taken: tuple[Token, ...], period_ms: int
    ) -> None:
        """Try to add a link. The next read of the store shows whether another cluster was first."""
        archive = self._archive
        link = Link(
            generation=token.generation,
            number=token.number,
            chance=token.chance,
            cluster_id=archive.claim.cluster_id,
            former_ids=former_ids,
            takes=taken,
            written_ms=archive.clock.wall_ms(),
            period_ms=period_ms,
        )
        await add_link(archive.store, link)

    async def _commit(self, generation: int, number: int, obsolete: Collection[str]) -> Token:
        """Commit a token to the metadata log, and remove the configs of `obsolete` tokens.

        Return the token when this broker's image has it.
        """
        token = self._pending
        if token is None or (token.generation, token.number) != (generation, number):
            token = Token(generation, number, self._archive.random.randbytes(16).hex())
            self._pending = token
        changes = {
            token.config_name: str(_newest_epoch(self._metadata.image)),
            **dict.fromkeys(obsolete),
        }
        await self._configure(changes, until=lambda image: token in tokens_of(image))
        return token

    async def _configure(
        self, changes: Mapping[str, str | None], *, until: Callable[[MetadataImage], bool]
    ) -> None:
        """Change configs of all brokers, and wait for an image that shows it. Raises StoreError."""
        configs = [
            {
                "name": name,
                "config_operation": Operation.DELETE if value is None else Operation.SET,
                "value": value,
            }
            for name, value in changes.items()
        ]
        fields = {
            "resources": [
                {"resource_type": RESOURCE_BROKER, "resource_name": "", "configs": configs}
            ],
            "validate_only": False,
        }
        try:
            response = await self._controller.request(
                ApiKey.INCREMENTAL_ALTER_CONFIGS, fields, timeout_ms=COMMIT_TIMEOUT_MS
            )
            (result,) = response.responses
            if result.error_code:
                raise error_for(result.error_code)
            await self._metadata.wait_for(until, timeout_ms=COMMIT_TIMEOUT_MS)
        except ApiError as error:
            raise StoreError(f"the controller has not stored the claim: {error}") from None

    # --- The first link ---

    async def _begin(self, tokens: Collection[Token], *, is_asked: bool) -> None:
        """Create an archive in a store that has none. `is_asked` means `archive.claim=new`."""
        archive = self._archive
        has_segments = await self._check_place()
        catalog = await archive.topic.sync()
        if (
            not has_segments
            and not is_asked
            and any(remote.finished for remote in catalog.partitions.values())
        ):
            # Apache Kafka has tiered them to another place.
            raise archive.claim.refused(MISSING, is_missing=True)
        if is_asked and has_segments and has_claimed(tokens):
            raise archive.claim.refused(
                "has segments, but has lost its owner. Put raftlog/owners/ back, "
                "or give this cluster an empty place"
            )
        if is_asked and not has_segments:
            logger.warning(
                "beginning a new archive, as %s=%s asks: "
                "records that were only in the old one are given up",
                CLAIM_SETTING,
                NEW,
            )
            for name in list(catalog.partitions):
                while segments := some_segments(archive.topic.catalog.of(name)):
                    await self._removals.forget(name, segments)

        generation = generation_of(tokens) + has_claimed(tokens)
        token = await self._commit(
            generation, 0, [token.config_name for token in tokens if token.generation < generation]
        )
        # If the image now shows a claim, it was out of date, and the archive is not new.
        if not has_claimed(tokens_of(self._metadata.image)):
            await self._add(token, former_ids=(), taken=(), period_ms=0)

    async def _check_place(self) -> bool:
        """Return True if the store has this cluster's segments from Apache Kafka, False if empty.

        Raises StoreError if it has anything else.
        """
        archive = self._archive
        has_segments = False
        known = {name.topic_id for name in (await archive.topic.sync()).partitions}
        async for stored in archive.store.list(""):
            _, topic_id = topic_of(stored.key) or (None, None)
            if topic_id is not None and (
                topic_id in known or topic_id in self._metadata.image.topic_names
            ):
                has_segments = True
            elif not stored.key.startswith((".", "lost+found/")):
                if await read_owner(archive.store) is not None:
                    raise StoreError("the archive was claimed a moment ago")
                raise archive.claim.refused(
                    f"is not empty, and is no archive of raftlog: it has {stored.key}. "
                    "Give this cluster an empty place"
                )
        return has_segments
