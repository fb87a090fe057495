"""`raftlog.Admin` with whole clusters, one file for each family of its methods."""
