"""`raftlog sink` into Delta and Iceberg. postgres/ has the tests that need PostgreSQL."""
