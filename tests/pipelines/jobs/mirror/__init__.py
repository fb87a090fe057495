"""`raftlog mirror`, between two clusters."""
