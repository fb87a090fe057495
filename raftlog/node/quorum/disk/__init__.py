"""The files of the metadata log.

journal.py          The segments of the log, and the order of writes and deletions. Start here.
snapshots.py        Reads and writes `.checkpoint` files.
state_file.py       Parses `quorum-state`, which has the term and the vote.
sync_mark.py        Records how far the log was on disk, to tell a torn write from damage.
batch_scan.py       Finds the intact batches of a file, and corrects single flipped bits.
log_checks.py       Checks the segments, including the leader epochs that no CRC covers.
snapshot_checks.py  Checks that a snapshot file is complete and has the right content.
adoption.py         Converts a log that Apache Kafka's controllers wrote.
"""
