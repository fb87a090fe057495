"""`raftlog sql --into` and `--follow`. DuckDB's answer over the same records is the judge.

judge.py  reads topics with confluent-kafka, and compares a target with that answer
runs.py   sends records, and runs a query as a command or step by step
"""
