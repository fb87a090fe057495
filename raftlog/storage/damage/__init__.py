"""Finds damage in the files of a log, and rewrites damaged segments.

A segment is intact if each batch matches its CRC, does not overlap the previous one, and has the
leader epoch that the log knows for its offsets. Its size, end and gaps must match its seal.
Without a seal, gaps between batches are accepted, and a gap at the end is accepted only if Apache
Kafka can have left it. `raftlog docs damage-reference` states the fault model.

A segment that is not intact is first closed to readers, and then replaced as a whole. It is never
patched in place.

These terms are used here and in `broker/repair/`:

closed offsets      Readers get an error for them. (A closed *segment* is one that is not active.)
suspected           A check has failed, so the offsets are closed until their segment is inspected.
inspection          One pass over a segment that checks its batches and indexes.
confirmed           An inspection has found the damage.
doubtful, untrusted The batches look intact, but may differ from those of the other replicas.
outdated            Doubtful because the disk is a stale clone, such as a restored disk snapshot.
placeholder         An empty batch that takes the offsets of destroyed records: see
                    `core/log/placeholders.py`.
missing             No intact copy has been found yet. A placeholder has these offsets.
lost, given up      The operator has accepted that the offsets stay missing. Readers skip them.
whole               A log is whole if it has no closed offsets, and needs no replay.
source              Another replica, or the archive, from which a repair fetches batches.
obstacle            Why a repair attempt has stopped early, or could not ask a source.
replay              Rebuilding the producer state and the aborted transactions from the batches.
seal                The recorded size, end offset and gaps of a closed segment.
chain, hole         See `storage/segments/chain.py`. A hole is a range that no segment has.
adoption            The first inspection of a segment without a seal, which then gets one.
salvage             To find the intact batches of a damaged segment. It changes no file.

Suspected offsets are opened again, or become confirmed. Confirmed ones are repaired and opened, or
become missing. Missing and doubtful ones stay closed until a source supplies their records, or the
operator accepts the loss. An outdated replica also opens its offsets if it leads as the only member
of the ISR.

ranges.py           the offsets of a log that are closed to readers. Start here
batch_checks.py     checks the batches of one read
inspection.py       decides quickly whether a segment and its indexes are intact
intact_batches.py   finds the intact batches of a damaged segment
segment_writer.py   writes the segment that replaces a damaged one
startup_repair.py   repairs a segment at startup, when no other replica can be asked
epoch_scan.py       rebuilds the leader epochs from the batches
replayed_aborts.py  collects the aborted transactions of a replay, even if batches are missing

`storage/log/log_checks.py` and `storage/log/segment_replacement.py` use these on an open log.
`broker/repair/` decides when, and gets the missing records from other replicas.
"""
