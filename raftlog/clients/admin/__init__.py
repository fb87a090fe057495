"""The methods of `raftlog.Admin`, with one class for each family of methods.

raftlog/api.py joins these classes. Start with connected.py, then read topics.py.

Data      topics.py, offsets.py (also deletes records), elections.py, configs.py
          retention.py says how long a topic keeps its records
          config_losses.py previews the records that a config change makes deletable
          topic_differences.py compares an existing topic with the settings that were asked for
Clients   groups.py (results in group_results.py, the lag in group_lag.py), transactions.py
          lag_figures.py says if a lag is exact, or only a bound
          job_groups.py keeps commands and consumers from destroying the position of a job
          offset_files.py reads the saved offsets of a group
Queues    dead_letter_topics.py checks a dead-letter topic; retry_topics.py names retry topics
          replays.py warns before a reset runs delayed jobs twice
Order     overtaking.py finds the ordered workers whose order more partitions would break
          holdups.py says what holds up a partition of an ordered worker
Cluster   cluster.py, quorum.py, moving.py (reassignments; moves/ does the work)
          stopping.py finds out whether a node can stop
History   history.py; event_text.py prints its events, and placements.py replays them
Watching  evidence.py says when a node is ready, from the answers that poller.py gets
          faults.py names slow, hung and full disks, from the brokers' health reports
          live_history.py keeps recent events; failovers.py sums them up
Archive   archive.py; archive_losses.py previews what a config change would remove from it
Damage    damage.py (results in damage_results.py; scrubbing.py and losses.py do the work)
Access    acls.py (acl_checks.py refuses rules without an effect), quotas.py, tokens.py
          users.py (grants.py removes a deleted user's ACLs)

connected.py      the base class of the families, and `connect`, which gives a tool one family
arguments.py      validates the arguments that several families share
share_defaults.py gives a new share group the safe settings, where the cluster's are Kafka's
bookkeeping.py    says which patterns read raftlog's own topics
choosing.py       validates node ids, reassignment plans and throttles
checked_calls.py  validates flags and callbacks before every public method
by_partition.py   the dict for results that have one entry for each partition
queries/          the Kafka requests that the families, the doctor and other tools share

A method about one item raises that item's error. A method about many items tries all of them. Then
it raises the first error, or passes each error to `on_error` and returns the other results.
"""
