"""Reads what an archive says about its cluster: the owner, the states and the deleted topics.

The owner is named by a chain of numbered links. The link with the highest number counts. A cluster
takes the archive over by creating the next link, and then reads the chain again to see whether it
has won.

The owner may delete an object between a listing and the read of that object. Then the reader lists
again, up to `ATTEMPTS_MAX` times.

Brokers and the restore share this module. Each function raises StoreError.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Final

from msgspec.structs import replace

from raftlog.base.environment import ObjectStore
from raftlog.base.errors import ObjectDamaged, ObjectMissing, StoreError
from raftlog.base.ids import TopicId
from raftlog.base.slices import in_slices
from raftlog.node.core.archive import owners, takes
from raftlog.node.core.archive.envelope import pack, unpack
from raftlog.node.core.archive.owners import FORMER_IDS_MAX, OWNERS, Link, link_key, link_number
from raftlog.node.core.archive.state import (
    DELETED,
    STATES,
    ArchivedState,
    DeletedTopic,
    decode_note,
    decode_state,
    note_topic_id,
    state_stamp,
)
from raftlog.node.core.archive.takes import Take, take_key
from raftlog.node.storage.stores.limits import CLUSTER_BYTES_MAX, LINK_BYTES_MAX, get_limited

ATTEMPTS_MAX: Final = 10  # A running owner adds and deletes objects between two requests.


async def link_numbers(store: ObjectStore) -> list[int]:
    """Return the numbers of the links in ascending order."""
    numbers = [link_number(stored.key) async for stored in store.list(OWNERS)]
    return sorted(number for number in numbers if number is not None)


async def _read_link(store: ObjectStore, key: str) -> Link:
    content = await get_limited(store, key, LINK_BYTES_MAX)
    return unpack(key, content, Link, version=owners.VERSION)


async def read_owner(store: ObjectStore) -> Link | None:
    """Return the newest link, or None if the store shows no archive."""
    for _ in range(ATTEMPTS_MAX):
        numbers = await link_numbers(store)
        # Link 0 marks the store as an archive.
        if numbers[:1] != [0]:
            return None
        key = link_key(numbers[-1])
        try:
            link = await _read_link(store, key)
            if link.number != numbers[-1]:
                raise ObjectDamaged(
                    f"{key} in the archive is damaged: it has the content of another object"
                )
        except ObjectMissing:
            continue
        except ObjectDamaged as error:
            raise ObjectDamaged(
                f"{error}. If this lasts, delete that object: "
                "the link before it then names the owner"
            ) from None
        return link
    raise StoreError(f"the archive lists objects below {OWNERS} that it does not have")


async def read_last_whole_link(store: ObjectStore, *, notice: Callable[[str], None]) -> Link | None:
    """Return the newest link that can be read, even if link 0 is missing.

    `notice` gets a line for each newer one.
    """
    for _ in range(ATTEMPTS_MAX):
        with suppress(ObjectMissing):
            for number in reversed(await link_numbers(store)):
                try:
                    return await _read_link(store, link_key(number))
                except ObjectDamaged as error:
                    notice(str(error))
            return None
    raise StoreError(f"the archive lists objects below {OWNERS} that it does not have")


async def repair_links(store: ObjectStore) -> None:
    """Repair a chain whose first link is missing or whose last link is damaged.

    After this, `take_over` can extend the chain.
    """
    numbers = await link_numbers(store)
    intact = await read_last_whole_link(store, notice=lambda _: None)
    if intact is None:
        return
    if numbers[0] != 0:
        await add_link(store, replace(intact, number=0))
    if intact.number < numbers[-1]:
        # The damaged link may have begun a generation, so the new link counts one more.
        repaired = replace(
            intact,
            number=numbers[-1] + 1,
            generation=intact.generation + 1,
            returns_to=intact.returns_to or intact.token,
        )
        await add_link(store, repaired)


async def add_link(store: ObjectStore, link: Link) -> None:
    """Try to add a link.

    Success does not prove ownership, because the number may be that of an old link which was
    deleted. Only `read_owner` tells whether the link counts.
    """
    await store.create(link_key(link.number), pack(link, version=owners.VERSION))


async def take_over(store: ObjectStore, *, cluster_id: str, now_ms: int, random: Random) -> Link:
    """Make a new cluster the owner of the archive, and return its link.

    The first metadata of that cluster must have the link's `first_record`. If several clusters take
    over, the last one wins.

    After this call, the former owner begins no upload and no deletion. So call it before reading
    what is restored.
    """
    made = None
    for _ in range(ATTEMPTS_MAX):
        owner = await read_owner(store)
        if owner is None:
            raise StoreError(
                f"there is no archive: {link_key(0)} is missing. Check the address, "
                "and that the drive is mounted"
            )
        # The link of the previous attempt is the newest one, so the takeover has succeeded.
        if owner == made:
            return owner
        made = Link(
            number=owner.number + 1,
            generation=owner.generation + 1,
            chance=random.randbytes(16).hex(),
            cluster_id=cluster_id,
            former_ids=(*owner.former_ids, owner.cluster_id)[-FORMER_IDS_MAX:],
            takes=owner.takes,
            returns_to=owner.returns_to or owner.token,
            written_ms=now_ms,
        )
        await add_link(store, made)
    raise StoreError(
        "the archive could not be taken over, because its cluster renews its claim all the time: "
        "stop that cluster, or try again"
    )


async def read_takes(store: ObjectStore, *, notice: Callable[[str], None]) -> dict[TopicId, Take]:
    """Return, for each topic, the last use of `archive.claim=take` by a cluster that had it.

    `notice` gets a line for each such object that can't be read.
    """
    owner = await read_last_whole_link(store, notice=lambda _: None)
    found = dict[TopicId, Take]()
    for key in map(take_key, () if owner is None else owner.takes):
        try:
            content = await get_limited(store, key, CLUSTER_BYTES_MAX)
            take = unpack(key, content, Take, version=takes.VERSION)
        except (ObjectMissing, ObjectDamaged) as error:
            notice(f"{error}. Without it, the records of two copies of the cluster may be mixed")
        else:
            found |= dict.fromkeys(take.segments, take)
    return found


async def state_keys(store: ObjectStore) -> list[str]:
    """Return the keys of the states. The newest comes first."""
    return sorted(
        [stored.key async for stored in store.list(STATES) if state_stamp(stored.key) is not None],
        reverse=True,
    )


async def read_state(
    store: ObjectStore,
    *,
    notice: Callable[[str], None],
    only: Callable[[TopicId], bool] | None = None,
) -> ArchivedState:
    """Return the newest state that is not damaged.

    `notice` gets a line for each newer one. For `only`, see `decode_state`.
    """
    for _ in range(ATTEMPTS_MAX):
        keys = await state_keys(store)
        problems = list[str]()
        if not keys:
            raise ObjectMissing(
                f"there is no state of a cluster below {STATES}. Check the address, "
                "and that the drive is mounted"
            )
        for key in keys:
            try:
                content = await get_limited(store, key, CLUSTER_BYTES_MAX)
                state = await in_slices(decode_state(key, content, only=only))
            except ObjectMissing:
                break  # The state was deleted after the listing. List again.
            except ObjectDamaged as error:
                problems.append(str(error))
            else:
                for problem in problems:
                    notice(
                        f"{problem}. An older state is used, "
                        "which lacks the last changes of topics, configs, ACLs and users"
                    )
                return state
        else:
            raise ObjectDamaged(f"{problems[0]}, and no older state is whole")
    raise StoreError(f"the archive lists objects below {STATES} that it does not have")


async def note_keys(store: ObjectStore) -> dict[TopicId, list[str]]:
    """Return the keys of the notes about each deleted topic. The newest comes first."""
    found: dict[TopicId, list[str]] = {}
    async for stored in store.list(DELETED):
        if (topic_id := note_topic_id(stored.key)) is not None:
            found[topic_id] = sorted([*found.get(topic_id, ()), stored.key], reverse=True)
    return found


async def read_note(store: ObjectStore, key: str) -> DeletedTopic:
    return await in_slices(decode_note(key, await get_limited(store, key, CLUSTER_BYTES_MAX)))


async def read_deleted(store: ObjectStore, *, notice: Callable[[str], None]) -> list[DeletedTopic]:
    """Return the deleted topics that can be restored, the last deleted one first.

    Several of them may have the same name. A state may still have one of them, if the archive
    coordinator stopped between writing the note and the state.

    `notice` gets a line for each damaged note.
    """
    notes = []
    for keys in (await note_keys(store)).values():
        try:
            notes.append(await read_note(store, keys[0]))
        except ObjectMissing:
            continue  # The note has expired since the listing.
        except ObjectDamaged as error:
            notice(f"{error}. Its deleted topic can't be restored")
    restorable = [note for note in notes if note.topic.partitions]
    return sorted(restorable, key=lambda note: note.key, reverse=True)
