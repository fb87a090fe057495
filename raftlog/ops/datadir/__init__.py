"""Tools that read and repair a node's log directories, written by raftlog or by Apache Kafka.

The tools are in three groups. Start with stored.py, which several tools use.

Inspecting (`raftlog doctor`, `raftlog log dump`):

stored.py             lists the partitions and segments, and replays the metadata log
stored_catalog.py     reads from a node's files which segments the archive has
partition_damage.py   finds damaged segments, indexes and checkpoints
metadata_damage.py    checks the metadata log and the identity files
journals.py           finds the records that a power cut has left only in a journal
dump.py               lists the entries of any file
history.py            reads the events of the metadata log
unpacking.py          decompresses batches, up to a limit

Repairing:

disks.py              finds lost disks, and accepts new ones
full_disk.py          deletes the oldest segments of a stopped node
uploads.py            checks that the archive still has the segments that full_disk.py would delete
recovery.py           recovers a lost metadata quorum
lost_topics.py        rebuilds the topics that a damaged metadata log has lost, for recovery.py
set_aside_records.py  reads and discards set-aside records, and finds those that a topic lacks
set_aside_replay.py   writes those records to a topic again

Migrating between raftlog and Apache Kafka:

migration.py          examines a stopped node, and translates its settings
plugin_settings.py    translates the settings of the archive
old_messages.py       finds the message formats v0 and v1
tiered_gaps.py        finds the records that Kafka would delete without uploading them

`raftlog.ops.local` has the functions that start from a node's .properties file.
"""
