"""Finds damage in the files of a log, and rewrites damaged segments.

A segment is intact if each batch matches its CRC, does not overlap the previous one, and has the
leader epoch that the log knows for its offsets. Its size, end and gaps must match its seal.
Without a seal, gaps between batches are accepted, and a gap at the end is accepted only if Apache
Kafka can have left it. `raftlog docs recovery-reference` states the fault model.

A segment that is not intact is first closed to readers, and then replaced as a whole. It is never
patched in place.

These terms are used here and in `node/broker/repair/`:

closed offsets      Readers get an error for them. (A closed *segment* is one that is not active.)
suspected           A check has failed, so the offsets are closed until their segment is inspected.
inspection          One pass over a segment that checks its batches and indexes.
confirmed           An inspection has found the damage.
doubtful, untrusted The batches look intact, but may differ from those of the other replicas.
outdated            Doubtful because the disk is a stale clone, such as a restored disk snapshot.
placeholder         An empty batch that takes the offsets of destroyed records: see
                    `node/core/log/placeholders.py`.
missing             No intact copy has been found yet. A placeholder has these offsets.
lost, given up      The operator has accepted that the offsets stay missing. Readers skip them.
whole               A log is whole if it has no closed offsets, and needs no replay.
source              Another replica, or the archive, from which a repair fetches batches.
obstacle            Why a repair attempt has stopped early, or could not ask a source.
replay              Rebuilding the producer state and the aborted transactions from the batches.
seal                The recorded size, end offset and gaps of a closed segment.
chain, hole         See `node/storage/segments/chain.py`. A hole is a range that no segment has.
adoption            The first inspection of a segment without a seal, which then gets one.
salvage             To find the intact batches of a damaged segment. It changes no file.

Suspected offsets are opened again, or become confirmed. Confirmed ones are repaired and opened, or
become missing. Missing and doubtful ones stay closed until a source supplies their records, or the
operator accepts the loss. An outdated replica also opens its offsets if it leads as the only member
of the ISR.

Limits that take two independent faults. The manual has their effects on readers.

- A crash, and a flipped bit in a leader epoch that was not flushed. The replica compares such
  epochs with the other replicas once all are in sync. Until then, the start of the epoch can move
  by one batch. It can stay wrong if the replica restarts first, is the only one, leads a partition
  of two replicas, or has passed the batch on to a follower. It can also stay wrong if the batch is
  the first of its segment and the second of its epoch.
- A crash of all replicas, and the loss of the newest batches on the one that is elected. Until its
  repair, it can answer an idempotent producer with OUT_OF_ORDER_SEQUENCE_NUMBER. No record is lost.
- A crash of all replicas, and a flipped bit in the leader epoch of one's last batch. That log can
  win the election although it is shorter. The others then set their later records aside.
- Before adoption, a damaged offset of a segment's only batch, and the loss of the next segment.
  Only the time index tells these gaps from those of compaction, and a start may rebuild it.
- Before adoption, a damaged time index after compaction was switched off. A segment with one batch
  from Kafka's cleaner then looks damaged, and the log is replicated whole.
- A damaged transaction marker, and the loss of its segment's `.txnindex`. `read_committed`
  consumers wait at the start of the transaction until the repair. If the loss of the marker is
  accepted, the transaction ends like the producer's next one, or stays open.
- A damaged or lost `.txnindex`, and the loss of its `.raftlog-checksums`. A scrub notices that only
  if the segment has a record and the marker of an aborted transaction, with no damage between them.
  Until then, `read_committed` consumers of this replica can get aborted records.
- A damaged `log-start-offset-checkpoint`, and a damaged `leader-epoch-checkpoint` or first batch.
  The log begins at its first segment, so deleted records reappear until it follows a leader.
- A damaged offset between two destroyed batches, or next to one in a compacted log. Its batch may
  move into the missing offsets. In other logs, a batch next to destroyed ones counts as missing
  unless its other neighbour confirms its offset.

ranges.py           the offsets of a log that are closed to readers. Start here
batch_checks.py     checks the batches of one read
inspection.py       decides quickly whether a segment and its indexes are intact
intact_batches.py   finds the intact batches of a damaged segment
segment_writer.py   writes the segment that replaces a damaged one
startup_repair.py   repairs a segment at startup, when no other replica can be asked
epoch_scan.py       rebuilds the leader epochs from the batches
replayed_aborts.py  collects the aborted transactions of a replay, even if batches are missing

`node/storage/log/log_checks.py` and `node/storage/log/segment_replacement.py` use these on an open
log. `node/broker/repair/` decides when, and gets the missing records from other replicas.
"""
