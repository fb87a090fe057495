"""Captures the rows and changes of PostgreSQL tables into topics, each exactly once.

Start with capture.py, which states the invariant, and then read attempt.py. Nothing here prints.
The way back, from a topic into a database, is a sink: see pipelines/jobs/sink/.

Running:
    options.py         what to capture, and the names of the slot and the topics
    capture.py         starts a new attempt after each error
    start.py           checks the database and the topics, and takes the capture over
    attempt.py         the loop: compare the tables with the catalog, then copy rows or stream
    stream.py          reads the slot, commits, and confirms
    snapshot.py        copies the existing rows, in steps
    tables.py          keeps the state of each table in step with its definition
    descriptions.py    keeps the columns and the snapshot in the definition of each table
    index_keys.py      chooses a unique index as the key of a table without a primary key
    rereads.py         when a table is read again after a migration
    large_values.py    reads the large values that an UPDATE has not sent
    erasure.py         removes the deleted values that compaction would keep
    progress.py        reports the lag, errors and warnings
    requests.py        `raftlog jobs snapshot`
    removal.py         `raftlog jobs remove`
    addresses.py       the stored address, with which `jobs remove` and `jobs verify` connect
    slot_removal.py    drops the slot and the publication

What can go wrong:
    checks.py          finds all problems before a start
    requirements.py    PURE: the settings, rights and keys that are needed, with the SQL for each
    set_up.py          the triggers that keep migrations working, from set_up.sql
    continuity.py      PURE: whether the slot and the WAL continue at the position
    standbys.py        whether the standbys in the URL would have the slot after a failover
    shutdown_watch.py  ends a stream that would keep PostgreSQL from shutting down
    upgrades.py        continues on the new server after `pg_upgrade`
    silent_changes.py  PURE: what changes rows without events
    column_names.py    PURE: whether each name in events still stands for one column
    verdicts.py        PURE: whether a topic differs from its table, and what to do
    losses.py          the error for a loss, and what --accept-loss does

The database:
    connections.py     connections and their errors; the sink uses them, too
    database.py        the server's state, the slot and the publication
    catalog.py         the definitions of tables and types
    catalog_watch.py   tells cheaply whether a migration has touched them
    time_zone.py       the time zone of the application's sessions
    copy_stream.py     reads what a command streams, without blocking
    visibility.py      waits until queries see a transaction of the stream
    pgoutput.py        PURE: parses the messages of logical replication
    decoder.py         PURE: moves the position with these messages

The topics:
    events.py          PURE: the records for a row or a change
    hidden_columns.py  PURE: which columns are left out of events
    encodings.py       Debezium's envelope, and JSON
    avro_encoding.py   Avro, and its schemas in the registry
    state.py           PURE: what a capture stores in its own topic
    writer.py          commits events and state in one transaction
    checkpoints.py     tells readers where the last whole transaction ends, and its time
    waiting_lookups.py finds out whether a query waits for that time
    topics.py          creates topics, and checks that they end with the committed records
    topic_configs.py   changes the configs that the capture chose, when a key comes or goes

Terms:
    attempt            One run, from a start to the next error.
    position           How far the WAL has been delivered to the topics.
    checkpoint         Where all topics ended after one whole database transaction.
    survey             One read of the table definitions from the catalog.
    look               A digest of those definitions, with the transactions that it has seen.
    step               A part of a snapshot that is read in one database transaction.
    reread             A repeated snapshot without a `t`, of a table whose keys are unchanged.
    followed table     A table whose changes are written to its topic.
    shape              The parts of a table's definition that can change rows without events.
    hidden column      A column that is left out of events, because it is or may be excluded.
    doubted column     A hidden column with a new name, which may be a renamed excluded one.
    description        The part of a table's definition that only its readers need.
    gap                An event that still lacks a large value, before it is committed.
    key form           A description of how keys are encoded. A change needs a new snapshot.
"""
