"""The order in which a voter reports entries and changes of the leadership."""

from __future__ import annotations

from collections.abc import Iterator

from voter_bench import Bench, Sent

from raftlog.node.quorum.states import CommittedBatch, Leadership


def test_a_deposed_leader_is_notified_before_it_gets_the_next_leaders_entries() -> None:
    """One message may depose a leader and commit an entry of the next one, which must not look like
    its own.

    Found by the simulation of whole clusters, seed 1: the voter of the active controller stopped
    with a failed assertion.
    """
    bench = Bench(3)
    deposed = bench.elect(1)
    bench.run()
    bench.elect(2, by={2, 3})
    bench.propose(2, b"the next one's")
    bench.run({2, 3}, keep=lambda sent: sent.receiver == 1)
    entries = [
        entry for entry in bench.voters[2].journal.entries if entry[1] > deposed.journal.last_index
    ]
    last = deposed.journal.entries[-1]

    events: list[object] = []
    values = bench.values[1]
    show = values.apply
    tell = values.leadership_changed

    def apply(batch: CommittedBatch) -> None:
        events.append(batch.epoch)
        show(batch)

    def leadership_changed(leadership: Leadership) -> None:
        events.append(leadership.active)
        tell(leadership)

    values.apply = apply  # type: ignore[method-assign]
    values.leadership_changed = leadership_changed  # type: ignore[method-assign]
    term = bench.voters[2].raft.term
    message = {
        "type": "append_entries",
        "term": term,
        "commit_index": entries[-1][1],
        "entries": [tuple(entry) for entry in entries],
        "prevLogIdx": last[1],
        "prevLogTerm": last[2],
    }
    bench.deliver(Sent(2, 1, message))
    assert b"the next one's" in values.records
    assert events[0] is False, (
        f"voter 1 saw an entry of epoch {term} while it was still marked as leader: {events}"
    )


def test_a_long_entry_counts_only_when_all_of_it_is_applied() -> None:
    bench = Bench(1)
    voter = bench.elect(1)
    values = bench.values[1]
    apply = bench.values[1].apply
    before = voter.applier.high_watermark

    def in_slices(batch: CommittedBatch) -> Iterator[None]:
        yield
        yield
        apply(batch)

    values.apply = in_slices  # type: ignore[method-assign, assignment]
    answers = bench.propose(1, b"first", b"second")
    seen = []
    while voter.has_more_to_do:
        seen.append((voter.applier.high_watermark - before, values.records[:], len(answers)))
        voter.turn()
    assert (voter.applier.high_watermark - before, values.records, len(answers)) == (
        2,
        [b"first", b"second"],
        2,
    )
    assert (0, [], 0) in seen
    assert (1, [b"first"], 1) in seen
    assert all(answered <= offset == len(records) for offset, records, answered in seen)
