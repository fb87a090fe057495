"""The metadata image: the effect of each record, and the difference between images.

Older images never change.
"""

from __future__ import annotations

import uuid
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.features import bootstrap_records
from raftlog.node.core.metadata.image import (
    BrokerEndpoint,
    FeatureRange,
    MetadataDelta,
    MetadataImage,
    difference,
)
from raftlog.node.core.metadata.persistent import PersistentMap
from raftlog.node.core.metadata.records import MetadataRecordError
from raftlog.node.core.metadata.replay import STEPS_PER_SLICE, Replay, apply_batch, apply_in_slices

T = uuid.UUID(int=1000)
U = uuid.UUID(int=2000)
DIRECTORY = uuid.UUID(int=500)


def after(image: MetadataImage, *records: r.MetadataRecord) -> tuple[MetadataImage, MetadataDelta]:
    return apply_batch(image, records, offset=image.offset + len(records), epoch=1)


def partition(topic_id: uuid.UUID = T, partition_id: int = 0, **changes: Any) -> r.PartitionRecord:
    values: dict[str, Any] = {
        "partition_id": partition_id,
        "topic_id": topic_id,
        "replicas": (1, 2, 3),
        "isr": (1, 2, 3),
        "leader": 1,
        "leader_epoch": 0,
        "partition_epoch": 0,
        "directories": (DIRECTORY,) * 3,
    }
    return r.PartitionRecord(**{**values, **changes})


def broker(node_id: int = 1, **changes: Any) -> r.RegisterBrokerRecord:
    values: dict[str, Any] = {
        "broker_id": node_id,
        "incarnation_id": uuid.UUID(int=7),
        "broker_epoch": 5,
        "end_points": (r.RecordEndpoint(name="P", host="h", port=9, security_protocol=0),),
        "features": (r.RecordFeature(name="f", min_supported_version=0, max_supported_version=2),),
        "rack": "a",
        "log_dirs": (DIRECTORY,),
    }
    return r.RegisterBrokerRecord(**{**values, **changes})


@pytest.fixture
def image() -> MetadataImage:
    """A topic `t` with two partitions, and broker 1."""
    full, _ = after(
        MetadataImage(),
        *bootstrap_records(),
        broker(),
        r.TopicRecord(name="t", topic_id=T),
        partition(),
        partition(partition_id=1),
    )
    return full


def test_topics_and_partitions(image: MetadataImage) -> None:
    assert image.topics["t"].topic_id == T
    assert image.topic_names[T] == "t"
    assert image.topic_by_id(T) is image.topics["t"]
    assert image.topic_by_id(U) is None
    assert image.partition(("t", 1)).replicas == (1, 2, 3)
    assert image.partition(("t", 2)) is None
    assert image.partition(("no", 0)) is None
    assert tuple(image.load(1)) == (2, 2, 2)
    assert tuple(image.load(3)) == (0, 0, 2)
    assert tuple(image.load(9)) == (0, 0, 0)


def test_a_change_adds_one_to_the_partition_epoch_and_a_leader_to_the_leader_epoch(
    image: MetadataImage,
) -> None:
    shrunk, delta = after(image, r.PartitionChangeRecord(partition_id=0, topic_id=T, isr=(1, 2)))
    now = shrunk.partition(("t", 0))
    assert (now.isr, now.leader_epoch, now.partition_epoch) == ((1, 2), 0, 1)
    assert delta.changed_topics == {"t"}
    assert delta.changed_partitions == {"t": {0}}
    led, _ = after(
        shrunk,
        r.PartitionChangeRecord(partition_id=0, topic_id=T, leader=2),
        r.PartitionChangeRecord(partition_id=0, topic_id=T, leader=2),
    )
    now = led.partition(("t", 0))
    assert (now.leader, now.leader_epoch, now.partition_epoch) == (2, 2, 3)
    assert tuple(led.load(1)) == (1, 2, 2)
    assert tuple(led.load(2)) == (1, 0, 2)
    # The older images have not changed.
    assert image.partition(("t", 0)).isr == (1, 2, 3)
    assert shrunk.partition(("t", 0)).leader == 1
    assert led.topics["t"].partitions[1] is image.topics["t"].partitions[1]


def test_a_recreated_topic(image: MetadataImage) -> None:
    image, _ = after(
        image, r.ConfigRecord(resource_type=2, resource_name="t", name="retention.ms", value="1")
    )
    new, delta = after(
        image, r.RemoveTopicRecord(topic_id=T), r.TopicRecord(name="t", topic_id=U), partition(U)
    )
    assert new.topics["t"].topic_id == U
    assert list(new.topics["t"].partitions) == [0]
    assert dict(new.topic_names) == {U: "t"}
    assert not new.topic_configs("t")
    assert delta.deleted_topics == {T: "t"}
    assert delta.changed_topics == {"t"}
    assert delta.changed_configs == {(2, "t")}
    gone, delta = after(new, r.RemoveTopicRecord(topic_id=U))
    assert not gone.topics
    assert not gone.loads
    assert delta.deleted_topics == {U: "t"}
    assert not delta.changed_topics


def test_brokers(image: MetadataImage) -> None:
    one = image.brokers[1]
    assert one.endpoints == {"P": BrokerEndpoint("h", 9, 0)}
    assert one.features == {"f": FeatureRange(0, 2)}
    assert one.fenced
    assert not one.active
    assert one.rack == "a"
    assert one.directories == (DIRECTORY,)
    unfenced, delta = after(
        image, r.BrokerRegistrationChangeRecord(broker_id=1, broker_epoch=5, fenced=-1)
    )
    assert unfenced.brokers[1].active
    assert delta.changed_brokers == {1}
    leaving, _ = after(
        unfenced,
        r.BrokerRegistrationChangeRecord(broker_id=1, broker_epoch=5, in_controlled_shutdown=1),
    )
    assert not leaving.brokers[1].fenced
    assert not leaving.brokers[1].active
    old_form, _ = after(leaving, r.FenceBrokerRecord(id=1, epoch=5))
    assert old_form.brokers[1].fenced
    gone, delta = after(old_form, r.UnregisterBrokerRecord(broker_id=1, broker_epoch=5))
    assert not gone.brokers
    assert delta.changed_brokers == {1}


def test_configs_of_all_brokers_and_of_one() -> None:
    def config(name: str, value: str | None, resource: str) -> r.ConfigRecord:
        return r.ConfigRecord(resource_type=4, resource_name=resource, name=name, value=value)

    image, _ = after(
        MetadataImage(), config("a", "1", ""), config("b", "1", ""), config("b", "2", "7")
    )
    assert image.broker_configs(7) == {"a": "1", "b": "2"}
    assert image.broker_configs(8) == {
        "a": "1",
        "b": "1",
    }
    image, _ = after(image, config("b", None, "7"))
    assert image.broker_configs(7) == {"a": "1", "b": "1"}
    assert (4, "7") not in image.configs


def test_features_and_producer_ids(image: MetadataImage) -> None:
    levels = {
        "group.version": 1,
        "streams.version": 1,
        "transaction.version": 2,
        "eligible.leader.replicas.version": 1,
        "share.version": 2,
    }
    bootstrapped = {"metadata.version": 33, **levels}
    assert image.features == bootstrapped
    assert image.metadata_version == 33
    image, delta = after(image, r.FeatureLevelRecord(name="streams.version", feature_level=0))
    assert delta.changed_features == {"streams.version"}
    image, _ = after(image, r.FeatureLevelRecord(name="streams.version", feature_level=1))
    assert image.features == bootstrapped
    assert image.next_producer_id == 0
    image, _ = after(image, r.ProducerIdsRecord(broker_id=1, broker_epoch=5, next_producer_id=1000))
    assert image.next_producer_id == 1000


def test_a_transaction_takes_effect_only_at_its_end(image: MetadataImage) -> None:
    begun, delta = after(image, r.BeginTransactionRecord(), r.TopicRecord(name="u", topic_id=U))
    assert "u" not in begun.topics
    assert delta.empty
    assert begun.offset == image.offset + 2
    ended, delta = after(begun, partition(U), r.EndTransactionRecord())
    assert list(ended.topics["u"].partitions) == [0]
    assert delta.changed_topics == {"u"}
    assert ended.transaction is None
    aborted, delta = after(begun, partition(U), r.AbortTransactionRecord(reason="no"))
    assert "u" not in aborted.topics
    assert aborted.transaction is None
    assert delta.empty
    # A snapshot taken during the transaction contains its records.
    copy, _ = apply_batch(MetadataImage(), begun.snapshot_records(), offset=begun.offset, epoch=1)
    assert copy == begun
    with pytest.raises(MetadataRecordError, match="inside another"):
        after(begun, r.BeginTransactionRecord())
    with pytest.raises(MetadataRecordError, match="without having begun"):
        after(image, r.EndTransactionRecord())


def test_an_impossible_record_is_refused(image: MetadataImage) -> None:
    for record in (
        r.TopicRecord(name="t", topic_id=U),
        partition(U),
        r.PartitionChangeRecord(partition_id=9, topic_id=T, leader=1),
        r.RemoveTopicRecord(topic_id=U),
        r.BrokerRegistrationChangeRecord(broker_id=1, broker_epoch=4, fenced=-1),
        r.UnregisterBrokerRecord(broker_id=2, broker_epoch=5),
        r.FeatureLevelRecord(name="metadata.version", feature_level=34),
    ):
        with pytest.raises(MetadataRecordError):
            after(image, record)


def test_records_of_unsupported_features_are_kept(image: MetadataImage) -> None:
    acl = r.AccessControlEntryRecord(
        id=U,
        resource_type=2,
        resource_name="t",
        pattern_type=3,
        principal="User:a",
        host="*",
        operation=2,
        permission_type=3,
    )
    scram = r.UserScramCredentialRecord(
        name="a", mechanism=1, salt=b"s", stored_key=b"k", server_key=b"v", iterations=4096
    )
    token = r.DelegationTokenRecord(
        owner="o",
        requester="q",
        renewers=("n",),
        issue_timestamp=1,
        max_timestamp=2,
        expiration_timestamp=3,
        token_id="i",
    )
    user = (r.QuotaEntity(entity_type="user", entity_name=None),)
    controller = r.RegisterControllerRecord(
        controller_id=3, incarnation_id=U, end_points=(), features=()
    )
    rate = r.ClientQuotaRecord(entity=user, key="rate", value=1.5, remove=False)
    full, _ = after(
        image,
        acl,
        scram,
        token,
        rate,
        controller,
        r.ZkMigrationStateRecord(zk_migration_state=0),
        r.NoOpRecord(),
    )
    assert full.quotas == {(("user", None),): {"rate": 1.5}}
    assert full.controllers[3].incarnation_id == U
    copy, _ = apply_batch(MetadataImage(), full.snapshot_records(), offset=full.offset, epoch=1)
    assert copy == full
    bare, _ = after(
        full,
        r.RemoveAccessControlEntryRecord(id=U),
        r.RemoveUserScramCredentialRecord(name="a", mechanism=1),
        r.RemoveDelegationTokenRecord(token_id="i"),
        r.ClientQuotaRecord(entity=user, key="rate", value=0.0, remove=True),
        r.UnregisterControllerRecord(controller_id=3),
    )
    assert not (bare.acls)
    assert not (bare.scram)
    assert not (bare.tokens)
    assert not (bare.quotas)
    assert not (bare.controllers)


def test_eligible_leader_replicas_can_be_cleared(image: MetadataImage) -> None:
    image, _ = after(
        image,
        r.PartitionChangeRecord(
            partition_id=0, topic_id=T, eligible_leader_replicas=(3,), last_known_elr=(2,)
        ),
    )
    assert image.partition(("t", 0)).elr == (3,)
    cleared, delta = after(image, r.ClearElrRecord(topic_name=""))
    assert cleared.partition(("t", 0)).elr == ()
    assert delta.changed_partitions == {"t": {0}}


def test_difference_between_distant_images(image: MetadataImage) -> None:
    other, _ = after(
        image, r.RemoveTopicRecord(topic_id=T), r.TopicRecord(name="u", topic_id=U), partition(U)
    )
    delta = difference(image, other)
    assert delta.changed_topics == {"u"}
    assert delta.deleted_topics == {T: "t"}
    assert not delta.changed_brokers
    assert difference(image, image).empty
    assert difference(MetadataImage(), image).changed_partitions == {"t": {0, 1}}


def test_a_snapshot_starts_with_the_metadata_version(image: MetadataImage) -> None:
    image, _ = after(image, r.FeatureLevelRecord(name="share.version", feature_level=2))
    names = [
        record.name
        for record in image.snapshot_records()
        if isinstance(record, r.FeatureLevelRecord)
    ]
    assert names == [
        "metadata.version",
        "eligible.leader.replicas.version",
        "group.version",
        "share.version",
        "streams.version",
        "transaction.version",
    ]


@given(
    st.lists(
        st.tuples(
            st.dictionaries(st.text(max_size=3), st.integers(), max_size=9),
            st.sets(st.text(max_size=3), max_size=5),
        ),
        max_size=9,
    )
)
def test_a_persistent_map_equals_a_dict_and_never_changes(
    steps: list[tuple[dict[str, int], set[str]]],
) -> None:
    history: list[tuple[PersistentMap[str, int], dict[str, int]]] = [(PersistentMap(), {})]
    for updates, removals in steps:
        mapping, model = history[-1]
        model = {key: value for key, value in model.items() if key not in removals} | updates
        history.append((mapping.changed(updates, removals), model))
    for mapping, model in history:
        assert dict(mapping) == model == mapping
        assert len(mapping) == len(model)
        assert set(mapping) == model.keys()
        assert all(
            key in mapping and mapping[key] == mapping.get(key) == value
            for key, value in model.items()
        )
        assert "long" not in mapping
        assert mapping.get("long", 5) == 5


def test_a_long_batch_is_applied_in_slices_with_the_same_result(
    image: MetadataImage, monkeypatch: pytest.MonkeyPatch
) -> None:
    ids = [uuid.UUID(int=10_000 + number) for number in range(300)]
    created = [
        record
        for number, each in enumerate(ids)
        for record in (r.TopicRecord(name=f"n{number}", topic_id=each), partition(each))
    ]
    removed = [r.RemoveTopicRecord(topic_id=each) for each in (*ids[::3], T)]
    again = [
        r.TopicRecord(name="t", topic_id=U),
        partition(U),
        *(partition(U, number) for number in range(1, 250)),
    ]
    changes = [r.PartitionChangeRecord(partition_id=0, topic_id=U, leader=2)] * 2
    records = [*created, *removed, *again, *changes]
    for batch in (records, [r.BeginTransactionRecord(), *records, r.EndTransactionRecord()]):
        applied = [0]
        right = Replay._apply

        def count(
            replay: Replay,
            record: r.MetadataRecord,
            applied: list[int] = applied,
            right: Any = right,
        ) -> None:
            applied[-1] += 1
            right(replay, record)

        monkeypatch.setattr(Replay, "_apply", count)
        slices = apply_in_slices(image, iter(batch), offset=9, epoch=2)
        try:
            while True:
                next(slices)
                applied.append(0)
        except StopIteration as stop:
            result = stop.value
        monkeypatch.undo()
        assert result == apply_batch(image, batch, offset=9, epoch=2)
        assert sum(applied) == len(records)
        assert max(applied) <= STEPS_PER_SLICE
