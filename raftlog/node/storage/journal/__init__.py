"""The journal of a log directory: one flush makes the newest records of all its logs durable.

Appends go to the segments as always. To make logs durable, their unsynced tails are copied into
one commit of a zero-filled file. Each tail is an entry of the commit. After a crash, the entries
are written to the segments again, before the logs are recovered. Start with writer.py.

writer.py     creates the journal, writes commits, and reuses its halves
tickets.py    the permission to replay into a segment, which keeps old commits harmless
replay.py     reads a journal after a crash, and restores the segments
ownership.py  recognizes segments that are newer than their tickets, as in a copy over a copy
layout.py     the names of the files, and the format of a commit

The directory's inventory (side_files/inventory.py) has version 2 while the logs rely on a journal.
It then names the journal's file, whose generation tells it from earlier journals. The "log ends"
are the offsets below which a replay has proven the logs durable.

state      inventory              file      a start in this state             next state
---------  ---------------------  --------  --------------------------------  -----------------
absent     version 1              none      has nothing to replay             creating
creating   version 1              partial   removes the file                  open, absent
open       version 2, generation  complete  replays it                        stopped, replayed
stopped    version 2, generation  complete  replays it                        removing, replayed
removing   version 1              leftover  removes the file                  absent
replayed   version 1, log ends    leftover  removes the file, uses the ends   absent

Only an open journal takes commits. A shutdown or a failed commit stops it. Without an inventory,
each journal in the folder is replayed. The same holds after 0.5.0, which stores no generation.

A worked crash, with one record in each batch:

1. A log syncs offsets 0 to 9 in its segment, and gets a ticket. Its recovery point stays 0.
2. Commits save offsets 10 to 19, which are then acknowledged. Offset 20 is only appended.
3. The power fails. The segment has 0 to 11, zeros, and half of 20. Offset 4 has a bad bit.
4. The start finds the ticket, writes 10 to 19 to the segment again, and syncs it.
5. An entry is written only if all bytes before it are durable. So the log was durable below 20.
   One write of the inventory stores that end and drops the generation. The journal is removed.
6. Recovery finds two bad batches. Offset 4 is below 20, so it is damage: it gets a placeholder,
   which another replica fills. Offset 20 is a torn write, and is cut off.
7. When all logs are open, the inventory drops the end, because a log may now be truncated.

After a second crash, the next start continues with step 4, or with step 6 if the end is stored.
"""
