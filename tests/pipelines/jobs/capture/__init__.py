"""`raftlog capture`, with real PostgreSQL servers."""
