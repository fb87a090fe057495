"""The owner, the states and the deleted topics of an archive, as the restore reads them."""

from __future__ import annotations

from asyncio import run
from random import Random
from uuid import UUID

import pytest

from raftlog.base.errors import ObjectDamaged, StoreError
from raftlog.base.slices import at_once
from raftlog.node.core.archive.envelope import NewerFormat, seal, unseal
from raftlog.node.core.archive.owners import Link, link_key, tokens_of
from raftlog.node.core.archive.state import Head, Stamp, decode_state, encode_state, state_key
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.metadata.replay import apply_batch
from raftlog.node.storage.archive.archived_cluster import (
    add_link,
    read_owner,
    read_state,
    take_over,
)
from raftlog.testing.simulation.memory_store import MemoryStore


@pytest.fixture
def bucket() -> MemoryStore:
    store = MemoryStore()
    store.delay_s = 0
    return store


def image_of(*records: r.MetadataRecord) -> MetadataImage:
    return apply_batch(MetadataImage(), records, offset=7, epoch=0)[0]


def topic(number: int, partition_count: int = 2) -> list[r.MetadataRecord]:
    state = {
        "topic_id": UUID(int=number),
        "replicas": (1, 2),
        "isr": (1,),
        "leader": 1,
        "leader_epoch": number,
        "partition_epoch": 9,
    }
    return [
        r.TopicRecord(name=f"t{number}", topic_id=UUID(int=number)),
        *(r.PartitionRecord(partition_id=index, **state) for index in range(partition_count)),
        r.ConfigRecord(
            resource_type=r.RESOURCE_TOPIC,
            resource_name=f"t{number}",
            name="retention.ms",
            value=str(number),
        ),
    ]


def encoded(image: MetadataImage, offset: int = 7) -> bytes:
    return at_once(
        encode_state(Head(cluster_id="shop", stamp=Stamp(1, 1, offset), written_ms=5), image)
    )


def link(number: int) -> Link:
    return Link(number=number, generation=1, chance="ab", cluster_id="shop", written_ms=0)


def test_every_wrong_bit_and_every_cut_of_an_envelope_is_noticed() -> None:
    sealed = seal(b"content", version=1)
    assert unseal("key", sealed, version=1) == b"content"
    flipped = [
        (int.from_bytes(sealed, "big") ^ 1 << bit).to_bytes(len(sealed), "big")
        for bit in range(8 * len(sealed))
    ]
    for damaged in (*flipped, *(sealed[:end] for end in range(len(sealed)))):
        with pytest.raises(ObjectDamaged, match="key in the archive is damaged"):
            unseal("key", damaged, version=1)


@pytest.mark.parametrize("name", ["../../x", "/x", "a\\b", "..", "", "a\nb", "__cluster_metadata"])
def test_a_state_with_an_impossible_topic_is_damaged(name: str) -> None:
    with pytest.raises(ObjectDamaged, match="is not the name of a topic"):
        at_once(
            decode_state("key", encoded(image_of(r.TopicRecord(name=name, topic_id=UUID(int=1)))))
        )


def test_a_state_has_the_metadata_without_passwords_and_tokens() -> None:
    public = [
        r.FeatureLevelRecord(name=r.METADATA_VERSION_FEATURE, feature_level=r.METADATA_VERSION),
        *topic(1, 3000),
        *topic(2),
        r.ConfigRecord(
            resource_type=r.RESOURCE_BROKER, resource_name="", name="log.retention.ms", value="1"
        ),
        r.ConfigRecord(
            resource_type=r.RESOURCE_GROUP,
            resource_name="billing",
            name="share.auto.offset.reset",
            value="earliest",
        ),
        r.UserScramCredentialRecord(
            name="ann", mechanism=1, salt=b"s", stored_key=b"k", server_key=b"v", iterations=4096
        ),
        r.ClientQuotaRecord(
            entity=(r.QuotaEntity(entity_type="user", entity_name="ann"),),
            key="producer_byte_rate",
            value=1.0,
            remove=False,
        ),
        r.ProducerIdsRecord(broker_id=1, broker_epoch=1, next_producer_id=3000),
    ]
    names = ("listener.name.outer.ssl.key.password", "plugin.secret")
    secret = [
        r.ConfigRecord(resource_type=r.RESOURCE_BROKER, resource_name="", name=name, value="x")
        for name in names
    ]
    content = encoded(image_of(*public, *secret, link(1).first_record))
    state = at_once(decode_state("key", content))
    assert (state.image, state.head.left_out) == (image_of(*public), names)
    assert at_once(decode_state("key", content, only=UUID(int=2).__eq__)).image == image_of(
        *topic(2)
    )


def test_an_older_state_is_used_only_for_a_damaged_one_and_with_a_notice(
    bucket: MemoryStore,
) -> None:
    store = bucket.client()
    notices = []
    with pytest.raises(StoreError, match="there is no state"):
        run(read_state(store, notice=notices.append))
    older = state_key(Stamp(1, 1, 9))
    newer = state_key(Stamp(2, 2, 3))
    bucket.objects = {older: encoded(image_of(*topic(1))), newer: encoded(image_of(*topic(2)))}
    assert (list((run(read_state(store, notice=notices.append))).image.topics), notices) == (
        ["t2"],
        [],
    )
    bucket.objects[newer] = seal(b"", version=2)
    with pytest.raises(NewerFormat, match="upgrade raftlog"):
        run(read_state(store, notice=notices.append))
    bucket.objects[newer] = seal(b"no zlib", version=1)
    assert list((run(read_state(store, notice=notices.append))).image.topics) == ["t1"]
    assert [newer in notice for notice in notices] == [True]
    bucket.objects[older] = b""
    with pytest.raises(ObjectDamaged, match="no older state is whole"):
        run(read_state(store, notice=notices.append))


def test_a_takeover_can_be_repeated_and_needs_the_first_link(bucket: MemoryStore) -> None:
    store = bucket.client()
    run(add_link(store, link(8)))
    assert run(read_owner(store)) is None
    with pytest.raises(StoreError, match="there is no archive"):
        run(take_over(store, cluster_id="new", now_ms=1, random=Random(1)))
    assert list(bucket.objects) == [link_key(8)]
    run(add_link(store, link(0)))
    run(take_over(store, cluster_id="interrupted", now_ms=1, random=Random(1)))
    taken = run(take_over(store, cluster_id="new", now_ms=1, random=Random(2)))
    assert (taken.number, taken.generation, taken.former_ids) == (10, 3, ("shop", "interrupted"))
    assert run(read_owner(store)) == taken
    assert list(tokens_of(image_of(taken.first_record))) == [taken.token]
