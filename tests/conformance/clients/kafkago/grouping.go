package main

import (
	"context"
	"errors"
	"os/signal"
	"reflect"
	"strings"
	"syscall"
	"time"

	"github.com/segmentio/kafka-go"
)

// sayAssignment is a logger. A Reader shows its partitions only in its log, as the keys of a map.
func sayAssignment(format string, values ...any) {
	if strings.HasPrefix(format, "subscribed to topics and partitions") {
		all := []place{}
		for _, key := range reflect.ValueOf(values[0]).MapKeys() {
			all = append(all, place{key.FieldByName("topic").String(), int32(key.FieldByName("partition").Int())})
		}
		say("assigned", all)
	}
}

func member(a args) error {
	// With ReadCommitted, a Reader still returns aborted records.
	if a.Protocol == "consumer" || a.Instance != "" || a.Isolation == "read_committed" || strings.HasPrefix(a.Topics[0], "^") {
		return errNotOffered
	}
	config := kafka.ReaderConfig{
		Brokers: bootstrap(), GroupID: a.Group, GroupTopics: a.Topics, Logger: kafka.LoggerFunc(sayAssignment),
		SessionTimeout: time.Duration(a.SessionMs) * time.Millisecond, HeartbeatInterval: 300 * time.Millisecond,
		CommitInterval: 200 * time.Millisecond, JoinGroupBackoff: 200 * time.Millisecond, MaxWait: time.Second,
	}
	strategies := map[string]kafka.GroupBalancer{"range": kafka.RangeGroupBalancer{}, "roundrobin": kafka.RoundRobinGroupBalancer{}}
	for _, strategy := range a.Strategies {
		if strategies[strategy] == nil {
			return errNotOffered
		}
		config.GroupBalancers = append(config.GroupBalancers, strategies[strategy])
	}
	reader := kafka.NewReader(config)
	ended, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	for ended.Err() == nil {
		// After an error, the Reader connects again by itself.
		if m, err := reader.ReadMessage(ended); err == nil {
			say("value", string(m.Value))
		}
	}
	return reader.Close()
}

func commit(a args) (any, error) {
	offsets := map[string][]kafka.OffsetCommit{a.Place.Topic: {{Partition: int(a.Place.Partition), Offset: a.Offset, Metadata: a.Metadata}}}
	request := kafka.OffsetCommitRequest{GroupID: a.Group, GenerationID: -1, Topics: offsets}
	return withClient((*kafka.Client).OffsetCommit, request, func(r *kafka.OffsetCommitResponse) (any, error) {
		return nil, r.Topics[a.Place.Topic][0].Error
	})
}

var alterOffset = commit

func byTopic(p place) map[string][]int { return map[string][]int{p.Topic: {int(p.Partition)}} }

func committed(a args) (any, error) {
	request := kafka.OffsetFetchRequest{GroupID: a.Group, Topics: byTopic(a.Place)}
	return withClient((*kafka.Client).OffsetFetch, request, func(r *kafka.OffsetFetchResponse) (any, error) {
		if r.Error != nil {
			return nil, r.Error
		}
		found := r.Topics[a.Place.Topic][0]
		return []any{found.CommittedOffset, found.Metadata}, found.Error
	})
}

func groupOffsets(a args) (any, error) {
	return withClient((*kafka.Client).OffsetFetch, kafka.OffsetFetchRequest{GroupID: a.Group}, func(r *kafka.OffsetFetchResponse) (any, error) {
		all := [][]any{}
		for topic, partitions := range r.Topics {
			for _, each := range partitions {
				all = append(all, []any{topic, each.Partition, each.CommittedOffset})
			}
		}
		return all, r.Error
	})
}

func deleteOffset(a args) (any, error) {
	request := kafka.OffsetDeleteRequest{GroupID: a.Group, Topics: byTopic(a.Place)}
	return withClient((*kafka.Client).OffsetDelete, request, func(r *kafka.OffsetDeleteResponse) (any, error) {
		for _, each := range r.Topics[a.Place.Topic] {
			r.Error = errors.Join(r.Error, each.Error)
		}
		return nil, r.Error
	})
}

func listGroups(args) (any, error) {
	return withClient((*kafka.Client).ListGroups, kafka.ListGroupsRequest{}, func(r *kafka.ListGroupsResponse) (any, error) {
		names := []string{}
		for _, group := range r.Groups {
			names = append(names, group.GroupID)
		}
		return names, r.Error
	})
}

func describeGroup(a args) (any, error) {
	request := kafka.DescribeGroupsRequest{GroupIDs: []string{a.Group}}
	return withClient((*kafka.Client).DescribeGroups, request, func(r *kafka.DescribeGroupsResponse) (any, error) {
		group := r.Groups[0]
		return map[string]any{"state": strings.ToLower(group.GroupState), "members": len(group.Members)}, group.Error
	})
}

func deleteGroup(a args) (any, error) {
	request := kafka.DeleteGroupsRequest{GroupIDs: []string{a.Group}}
	return withClient((*kafka.Client).DeleteGroups, request, func(r *kafka.DeleteGroupsResponse) (any, error) {
		return nil, r.Errors[a.Group]
	})
}
