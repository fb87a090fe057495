"""Topics as tables: `raftlog.read` and `write`, `raftlog sql`, and Parquet and CSV files."""
