"""`raftlog http` as a process: with real senders, under kills, and under a cap on memory."""
