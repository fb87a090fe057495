"""`raftlog http` in the process of the test. senders/ runs it as a process."""
