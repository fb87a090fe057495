"""Tables that commit rows together with their offsets. PostgreSQL's is in ../postgres.

store.py             the base class of all formats; start here
layout.py            the columns of a table, and how they grow
refusals.py          refuses tables of another topic, or with other options
delta.py             Delta Lake; it needs its own extra
delta_damage.py      names the damaged file in the log of a local Delta table
delta_tombstones.py  reads which of its files were removed
iceberg.py           Iceberg; it needs its own extra
iceberg_history.py   expires snapshots, and deletes the files that only they needed
iceberg_recovery.py  sets a local table back to its last intact commit, after a power cut
flushing.py          puts the files of a local table on disk
"""
