"""What the requests of a program have shown. Times are in seconds since the start of the run."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from raftlog.base.codes import ApiKey, Code
from raftlog.base.protocol.batches import iterate_headers

COMMITS: Final = frozenset({ApiKey.OFFSET_COMMIT, ApiKey.TXN_OFFSET_COMMIT})
OF_MEMBERS: Final = frozenset(
    {
        ApiKey.JOIN_GROUP,
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        ApiKey.SHARE_GROUP_HEARTBEAT,
        ApiKey.STREAMS_GROUP_HEARTBEAT,
    }
)
OF_PRODUCERS: Final = frozenset({ApiKey.INIT_PRODUCER_ID, ApiKey.PRODUCE, ApiKey.END_TXN})
WATCHED: Final = COMMITS | OF_MEMBERS | OF_PRODUCERS | {ApiKey.METADATA, ApiKey.HEARTBEAT}
ACKS: Final = {-1: "all", 0: "0", 1: "1"}


class Commit(NamedTuple):
    at_s: float
    offset: int


class Traffic:
    """The tap calls `note_request` and `note_response` with the messages of the WATCHED APIs."""

    def __init__(
        self, input_topic: str | None, now_s: Callable[[], float], output_topic: str | None = None
    ) -> None:
        self._input = input_topic
        self._output = output_topic
        self._now_s = now_s
        self._topic_names: dict[Any, str] = {}  # By id.
        # By producer id and epoch, so that the offsets of a dead instance never count.
        self._in_transactions: dict[tuple[int, int], dict[int, int]] = defaultdict(dict)
        # Each of these is replaced, and not changed, because another thread reads it.
        self.acks: frozenset[str] = frozenset()
        self.written_topics: dict[str, float] = {}  # With the time of the first write.
        self.groups: frozenset[str] = frozenset()
        self.transactional_ids: frozenset[str] = frozenset()
        self._new_member_count = 0
        self._fencing_count = 0
        self.has_connected = False
        self.has_other_protocol = False
        self.has_plain_writes = False  # Some writes were not idempotent.
        self.commits: dict[int, list[Commit]] = defaultdict(list)  # By partition of the input.
        self.commit_times_s: list[float] = []
        self.refusal_times_s: list[float] = []  # Writes that were too large. No client retries.
        self.drop_times_s: list[float] = []  # Writes that were stored, and whose answer was lost.

    @property
    def takeover_count(self) -> int:
        """How often an instance has joined a group, or else has claimed a transactional id."""
        return self._new_member_count or self._fencing_count

    def note_request(self, api_key: int, request: Any) -> None:
        if api_key in COMMITS | OF_MEMBERS:
            self.groups |= {request.group_id}
        if api_key in OF_MEMBERS:
            # A classic member first asks for an id. The others begin with the epoch 0.
            is_new = not request.member_id or getattr(request, "member_epoch", None) == 0
            self._new_member_count += is_new
        if api_key == ApiKey.INIT_PRODUCER_ID and request.transactional_id:
            self._fencing_count += 1
        if api_key != ApiKey.PRODUCE:
            return
        self.transactional_ids |= {getattr(request, "transactional_id", None) or ""} - {""}
        for topic in request.topic_data:
            self.written_topics = {self._name_of(topic): self._now_s()} | self.written_topics
        for topic in self.results_in(request):
            self.acks |= {ACKS.get(request.acks, str(request.acks))}
            for partition in topic.partition_data:
                headers = iterate_headers(partition.records or b"")
                self.has_plain_writes |= any(header.producer_id < 0 for _, header in headers)

    def results_in(self, write: Any) -> list[Any]:
        """Return the part of a write that goes to the output. Without an output, that is all.

        Other writes, such as metrics, say nothing about how the program treats its results.
        """
        return [each for each in write.topic_data if self._output in (None, self._name_of(each))]

    def note_response(self, api_key: int, request: Any, response: Any) -> None:
        if api_key == ApiKey.METADATA:
            self._topic_names |= {
                getattr(topic, "topic_id", None): topic.name for topic in response.topics
            }
        elif api_key == ApiKey.PRODUCE and Code.MESSAGE_TOO_LARGE in errors_of(response):
            self.refusal_times_s.append(self._now_s())
        elif api_key == ApiKey.OFFSET_COMMIT and not any(errors_of(response)):
            self._note_commit(dict(self._offsets_in(request)))
        elif api_key == ApiKey.TXN_OFFSET_COMMIT and not any(errors_of(response)):
            offsets = self._in_transactions[request.producer_id, request.producer_epoch]
            offsets.update(self._offsets_in(request))
        elif api_key == ApiKey.END_TXN and not response.error_code:
            offsets = self._in_transactions.pop((request.producer_id, request.producer_epoch), {})
            self._note_commit(offsets if request.committed else {})

    def _note_commit(self, offsets: dict[int, int]) -> None:
        now_s = self._now_s()
        self.commit_times_s += [now_s] if offsets else []
        for partition, offset in offsets.items():
            self.commits[partition].append(Commit(now_s, offset))

    def _offsets_in(self, request: Any) -> Iterator[tuple[int, int]]:
        for topic in request.topics:
            for each in topic.partitions if self._name_of(topic) == self._input else ():
                yield each.partition_index, each.committed_offset

    def _name_of(self, topic: Any) -> str:
        return getattr(topic, "name", None) or self._topic_names.get(topic.topic_id, "")

    def first_commit_after(self, partition: int, offset: int) -> Commit | None:
        """Return the commit with which the program has passed a record of its input."""
        return next((each for each in self.commits[partition] if each.offset > offset), None)

    def topics_since_refusal(self) -> list[str]:
        """Return the topics that the program has only begun to write after a write was refused."""
        since_s = min(self.refusal_times_s, default=math.inf)
        return [name for name, at_s in self.written_topics.items() if at_s > since_s]

    def settings(self) -> str:
        """Describe how the program writes and reads."""
        facts = []
        if self.acks:
            facts.append(f"acks={' and '.join(sorted(self.acks))}")
            facts.append("no idempotence" if self.has_plain_writes else "idempotence")
            facts.append("transactions" if self.transactional_ids else "no transactions")
        if self.groups:
            facts.append(f"the group {' and '.join(sorted(self.groups))}")
            facts.append(f"{len(self.commit_times_s):,} commits")
        return ", ".join(facts) or "no writes and no group"


def errors_of(response: Any) -> list[int]:
    """Return the error code of each partition in the answer to a write or a commit."""
    if hasattr(response, "responses"):
        return [each.error_code for one in response.responses for each in one.partition_responses]
    return [each.error_code for topic in response.topics for each in topic.partitions]
