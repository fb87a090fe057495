"""`raftlog jobs verify`."""
