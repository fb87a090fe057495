"""Reads and repairs the log directories of a node, whether raftlog or Apache Kafka wrote them.

Each file is a tool of its own.

dump.py        lists the entries of any file            stored.py      reads the logs and the metadata for the doctor
set_aside_records.py       reads and discards set-aside records     set_aside_replay.py   writes them to a topic again
disks.py       finds lost disks, and accepts new ones   recovery.py    recovers a lost metadata quorum
migration.py   examines a node for the other system     unpacking.py   unpacks batches up to a limit
full_disk.py         deletes the oldest segments of a stopped node
uploads.py           asks the store for the segments that the node has uploaded, for full_disk.py
metadata_damage.py   checks the metadata log and the identity files for the doctor
lost_topics.py       finds the topics that a damaged metadata log has lost, for recovery.py
stored_catalog.py    reads which segments the archive has, for recovery.py and tiered_gaps.py
partition_damage.py  finds damaged segments, indexes and checkpoints for the doctor
plugin_settings.py   translates the settings of the archive for migration.py
old_messages.py      finds the message formats v0 and v1, for migration.py
tiered_gaps.py       finds the records that Kafka would delete without uploading them, for
                     migration.py

`raftlog.local` has the functions that start from a node's .properties file.
"""
