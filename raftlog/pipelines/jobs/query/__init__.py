"""SQL that keeps running. DuckDB does all the computing, and nothing here prints.

**The target equals the ordinary query over the input up to the committed offsets.** With windows,
that holds for the latest rows of each window. The only stored state is those offsets, and each step
is one transaction, unless a view's rows take too long for one. There is no watermark: a window with
new records is computed again.

The *source* is the topic that the query reads, and the *target* the one that it writes. A *step*
takes some new records. The *position* is the committed offsets with their metadata.
A *scope* is an SQL condition that selects the rows of a view that a step computes again.

Each start fences all earlier producers, waits until their commits are readable, and only then reads
the position and the target's rows. So memory holds nothing that the two topics do not have.

Start with steps.py.

options.py       what the user has asked for
named_topics.py  replaces short names, and finds the time zones of the sources
steps.py         reads new records, computes their rows, and commits
query.py         runs the query over some records
syntax.py        PURE: finds the clocks, file functions and unnamed columns of a query
own_columns.py   chooses among the `_timestamp` or `_key` of the query, the source and the tables
plans.py         PURE: refuses a query whose answer would depend on the size of a step
source.py        decodes the records of the source, and notices when they need other types
source_types.py  chooses the first types, and stores them
widening.py      finds the types that also hold new records
uses.py          asks DuckDB what the query does with a field
missing_keys.py  notices that the records of a table have lost their keys
windows.py       keeps the records of recent windows, and reads those of the others again
grid.py          PURE: where windows begin, in a time zone
redo.py          computes the windows of a changed query again
window_index.py  finds the records of a window in a topic
retention.py     refuses a table that expires, and tells what retention takes from a stream
versions.py      refuses the target of a window or a view as a stream
view.py          runs a view: a query of tables alone
lookups.py       gives a query the present rows of its tables and files
common_point.py  reads the tables of a capture up to the end of the same transaction
capture_waits.py decides whether records must wait for a capture, and explains long waits
live_table.py    reads a table's topic, and again after a migration
table_rows.py    applies records to the rows of a table
stored_rows.py   keeps rows in DuckDB, and remembers which have changed
touched_keys.py  computes the part of a view that changed rows can touch
key_proof.py     proves which keys of a view a changed row can touch
proven_syntax.py the syntax that the proof accepts
view_rows.py     finds the rows of a view that differ from those in the target
file_versions.py notices that a file has changed
output.py        the interface of the target and of the terminal
target.py        writes the rows into a topic, with the offsets
target_topic.py  creates that topic, and waits until its commits are readable
continuation.py  PURE: decides whether a start may continue into the rows of the target
row_records.py   turns rows into records
step_header.py   finds the steps that have written the rows of the target
rows_ahead.py    PURE: recognizes the rows that were written after the offsets, as before a failover
window_rows.py   finds the rows of a window that differ from those in the target
set_aside.py     the topic of the records that the result lacks
position.py      PURE: the offsets of the group, and their metadata
paused.py        keeps those offsets from expiring during a pause
losses.py        checks the position against the source, and stops at a loss or accepts it
checks.py        finds what would keep a query from working, for `raftlog jobs check`
parse_only.py    parses the queries of a file, before a reload stops any job
"""
