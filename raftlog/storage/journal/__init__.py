"""The journal of a log directory: one flush makes the newest records of all its logs durable.

Appends go to the segments as always. To settle logs, their unsynced tails are copied into one
commit of a zero-filled file. After a crash, those bytes are written to the segments again, before
the logs are recovered. Start with writer.py.

writer.py    creates the journal, writes commits, and reuses its halves
tickets.py   the permission to replay into a segment, which keeps old commits harmless
replay.py    reads a journal after a crash, and restores the segments
layout.py    the names of the files, and the format of a commit
"""
