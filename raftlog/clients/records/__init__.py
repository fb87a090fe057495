"""Reads and sends records, for `Admin`, the commands and the console.

Start in admin.py. Nothing here prints: problems go to callbacks.

admin.py              `Admin.produce`, `aproduce` and `consume`
producing.py          the steps that `Admin.produce` and `raftlog produce` share
kept_producers.py     keeps the producers of `Admin.produce` for files and generators
kept_schemas.py       keeps the registries and schemas of `Admin.produce`
consuming.py          the steps that `Admin.consume` and `raftlog consume` share
joining.py            keeps `consume` out of the group of a running application
reading_notes.py      says why `consume` may show fewer records than expected
record.py             the public `Record`
record_file.py        the public `RecordFile`, a file of records to produce
delivery_problems.py  explains why records are not delivered
due_times.py          the header that says when a job may run
waiting_jobs.py       how a queue stores its delayed jobs
identity.py           tells whether a stored position still belongs to a topic's log

librdkafka_producer/  sends files, generators and transactions, with librdkafka
shared_producer/      sends the lists of records of concurrent calls in shared batches
record_reader/        reads records, alone or in a consumer group
batch_fetcher/        fetches batches from the leaders, and unpacks them
share_groups/         reads and acknowledges records in a share group
dead_letters/         retries and dismisses the records that a share group has given up
captured/             the definitions and values of captured PostgreSQL tables
text/                 converts records from and to lines, JSON and CSV
schemas/              converts records with the schemas of a registry, or with declared types
formats/              converts Avro, Protobuf and JSON Schema from and to JSON
"""
