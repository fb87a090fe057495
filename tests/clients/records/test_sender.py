"""What a sender does when acknowledgements stay away."""

from types import SimpleNamespace
from unittest import mock

import pytest
from confluent_kafka import KafkaError

from raftlog.clients.records.librdkafka_producer import sender
from raftlog.clients.records.text.record_types import Chunk, Record, records_in


class Producer:
    """Reports deliveries only when it is polled, as librdkafka does."""

    reports_only_errors = False

    def __init__(self, *, is_answering):
        self.is_answering = is_answering
        self.callbacks = []
        self.watch = mock.Mock()

    def produce(self, topic, value, key, partition, on_delivery):
        self.callbacks.append(on_delivery)

    def poll(self, timeout_s):
        while self.is_answering and self.callbacks:
            self.callbacks.pop()(None, SimpleNamespace(partition=int, offset=int))
        return 0

    flush = poll


@pytest.mark.parametrize(("is_answering", "count"), [(True, 0), (False, 1)])
def test_a_slow_pipe_gets_a_warning_only_in_an_outage(monkeypatch, is_answering, count):
    clock = mock.Mock(return_value=0)
    monkeypatch.setattr(sender, "monotonic_s", clock)
    monkeypatch.setattr(sender, "why_no_answer", lambda session, topic: None)
    warnings = []

    def sensor():
        for _ in range(4):
            yield Record(None, b"21.5", [])
            clock.return_value += 8
        assert len(warnings) == count, "a pipe may never end"

    sending = sender.Sender(None, Producer(is_answering=is_answering), "t", warn=warnings.append)
    sending.send_all(sensor(), rate=None, poll_every=sender.POLL_EVERY, refresh=lambda: None)
    assert len(warnings) == count


class FullProducer(Producer):
    """Has room for two records, and each of them times out."""

    def produce(self, *arguments):
        if len(self.callbacks) == 2:
            raise BufferError
        super().produce(*arguments)

    def poll(self, timeout_s):
        while self.callbacks:
            self.callbacks.pop()(KafkaError(KafkaError._MSG_TIMED_OUT), None)
        return 0

    flush = poll


def test_the_rest_of_a_chunk_is_not_sent_after_a_timeout():
    records = records_in([Chunk(Record(None, b"v", []), [None] * 9, [b"v"] * 9)])
    sending = sender.Sender(None, FullProducer(is_answering=False), "t")
    problem = sending.send_all(records, rate=None, poll_every=1, refresh=lambda: None)
    assert (sending.sent, sending.failed) == (2, 2)
    assert "the cluster does not take the records" in str(problem)
