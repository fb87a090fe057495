"""A fatal error of librdkafka reaches its caller as an ordinary exception."""

import pytest
from confluent_kafka import KafkaException

from raftlog.clients.connection.session import Session
from raftlog.clients.records.librdkafka_producer.producers import open_producer
from raftlog.clients.records.librdkafka_producer.transaction_calls import kafka_error_of
from raftlog.testing import Cluster
from tests.waiting import eventually


def test_polling_a_fenced_producer_raises_an_exception():
    with Cluster(1) as cluster:
        cluster.create_topic("t")
        session = Session(bootstrap_servers=cluster.bootstrap_servers)
        fenced, rival = (open_producer(session, {"transactional.id": "same"}) for _ in range(2))
        fenced.init_transactions(60)
        fenced.begin_transaction()
        rival.init_transactions(60)
        fenced.produce("t", b"late")
        with pytest.raises((KafkaException, SystemError)) as raised:
            eventually(lambda: fenced.poll(0.1) < 0)
        assert kafka_error_of(raised.value).fatal()
