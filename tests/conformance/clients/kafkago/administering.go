package main

import (
	"errors"
	"sort"

	"github.com/segmentio/kafka-go"
)

func ints(numbers []int32) (all []int) {
	for _, number := range numbers {
		all = append(all, int(number))
	}
	return all
}

func idsOf(brokers []kafka.Broker) (ids []int) {
	for _, broker := range brokers {
		ids = append(ids, broker.ID)
	}
	return ids
}

func createTopic(a args) (any, error) {
	topic := kafka.TopicConfig{Topic: a.Topic, NumPartitions: a.Count, ReplicationFactor: 3}
	for number, replicas := range a.Assignment {
		topic.NumPartitions, topic.ReplicationFactor = -1, -1
		topic.ReplicaAssignments = append(topic.ReplicaAssignments, kafka.ReplicaAssignment{Partition: number, Replicas: ints(replicas)})
	}
	for name, value := range a.Config {
		topic.ConfigEntries = append(topic.ConfigEntries, kafka.ConfigEntry{ConfigName: name, ConfigValue: value})
	}
	request := kafka.CreateTopicsRequest{Topics: []kafka.TopicConfig{topic}, ValidateOnly: a.Validate}
	return withClient((*kafka.Client).CreateTopics, request, func(r *kafka.CreateTopicsResponse) (any, error) {
		return nil, r.Errors[a.Topic]
	})
}

func deleteTopic(a args) (any, error) {
	request := kafka.DeleteTopicsRequest{Topics: []string{a.Topic}}
	return withClient((*kafka.Client).DeleteTopics, request, func(r *kafka.DeleteTopicsResponse) (any, error) {
		return nil, r.Errors[a.Topic]
	})
}

func addPartitions(a args) (any, error) {
	request := kafka.CreatePartitionsRequest{Topics: []kafka.TopicPartitionsConfig{{Name: a.Topic, Count: int32(a.Count)}}}
	return withClient((*kafka.Client).CreatePartitions, request, func(r *kafka.CreatePartitionsResponse) (any, error) {
		return nil, r.Errors[a.Topic]
	})
}

func listTopics(args) (any, error) {
	return withClient((*kafka.Client).Metadata, kafka.MetadataRequest{}, func(r *kafka.MetadataResponse) (any, error) {
		names := []string{}
		for _, topic := range r.Topics {
			names = append(names, topic.Name)
		}
		return names, nil
	})
}

func describeTopic(a args) (any, error) {
	return withClient((*kafka.Client).Metadata, kafka.MetadataRequest{Topics: []string{a.Topic}}, func(r *kafka.MetadataResponse) (any, error) {
		all := make([]map[string]any, len(r.Topics[0].Partitions))
		for _, each := range r.Topics[0].Partitions {
			all[each.ID] = map[string]any{"leader": each.Leader.ID, "replicas": idsOf(each.Replicas), "isr": idsOf(each.Isr)}
		}
		return all, r.Topics[0].Error
	})
}

func describeCluster(args) (any, error) {
	return withClient((*kafka.Client).Metadata, kafka.MetadataRequest{}, func(r *kafka.MetadataResponse) (any, error) {
		ids := idsOf(r.Brokers)
		sort.Ints(ids)
		return map[string]any{"id": r.ClusterID, "controller": r.Controller.ID, "brokers": ids}, nil
	})
}

var kinds = map[string]kafka.ResourceType{"topic": kafka.ResourceTypeTopic, "broker": kafka.ResourceTypeBroker}

func describeConfig(a args) (any, error) {
	request := kafka.DescribeConfigsRequest{Resources: []kafka.DescribeConfigRequestResource{{ResourceType: kinds[a.Kind], ResourceName: a.Name}}}
	return withClient((*kafka.Client).DescribeConfigs, request, func(r *kafka.DescribeConfigsResponse) (any, error) {
		all := map[string]string{}
		for _, each := range r.Resources[0].ConfigEntries {
			all[each.ConfigName] = each.ConfigValue
		}
		return all, r.Resources[0].Error
	})
}

func alterConfig(a args) (any, error) {
	resource := kafka.IncrementalAlterConfigsRequestResource{ResourceType: kinds[a.Kind], ResourceName: a.Name}
	for name, value := range a.Changes {
		change := kafka.IncrementalAlterConfigsRequestConfig{Name: name, ConfigOperation: kafka.ConfigOperationDelete}
		if value != nil {
			change.Value, change.ConfigOperation = *value, kafka.ConfigOperationSet
		}
		resource.Configs = append(resource.Configs, change)
	}
	request := kafka.IncrementalAlterConfigsRequest{Resources: []kafka.IncrementalAlterConfigsRequestResource{resource}}
	return withClient((*kafka.Client).IncrementalAlterConfigs, request, func(r *kafka.IncrementalAlterConfigsResponse) (any, error) {
		return nil, r.Resources[0].Error
	})
}

func replaceConfig(a args) (any, error) {
	resource := kafka.AlterConfigRequestResource{ResourceType: kinds[a.Kind], ResourceName: a.Name}
	for name, value := range a.Config {
		resource.Configs = append(resource.Configs, kafka.AlterConfigRequestConfig{Name: name, Value: value})
	}
	request := kafka.AlterConfigsRequest{Resources: []kafka.AlterConfigRequestResource{resource}}
	return withClient((*kafka.Client).AlterConfigs, request, func(r *kafka.AlterConfigsResponse) (any, error) {
		return nil, r.Errors[kafka.AlterConfigsResponseResource{Type: int8(kinds[a.Kind]), Name: a.Name}]
	})
}

func listOffsets(a args) (any, error) {
	specs := map[string]func(int) kafka.OffsetRequest{"earliest": kafka.FirstOffsetOf, "latest": kafka.LastOffsetOf}
	if specs[a.Spec] == nil {
		return nil, errNotOffered
	}
	request := kafka.ListOffsetsRequest{Topics: map[string][]kafka.OffsetRequest{a.Place.Topic: {specs[a.Spec](int(a.Place.Partition))}}}
	return withClient((*kafka.Client).ListOffsets, request, func(r *kafka.ListOffsetsResponse) (any, error) {
		found := r.Topics[a.Place.Topic][0]
		return max(found.FirstOffset, found.LastOffset), found.Error // The other one is -1.
	})
}

func electLeader(a args) (any, error) {
	if a.Kind != "preferred" {
		return nil, errNotOffered
	}
	request := kafka.ElectLeadersRequest{Topic: a.Place.Topic, Partitions: []int{int(a.Place.Partition)}, Timeout: timeout}
	return withClient((*kafka.Client).ElectLeaders, request, func(r *kafka.ElectLeadersResponse) (any, error) {
		for _, each := range r.PartitionResults {
			if !errors.Is(each.Error, kafka.ElectionNotNeeded) {
				r.Error = errors.Join(r.Error, each.Error)
			}
		}
		return nil, r.Error
	})
}

func reassign(a args) (any, error) {
	moves := []kafka.AlterPartitionReassignmentsRequestAssignment{{PartitionID: int(a.Place.Partition), BrokerIDs: ints(a.Replicas)}}
	request := kafka.AlterPartitionReassignmentsRequest{Topic: a.Place.Topic, Assignments: moves, Timeout: timeout}
	return withClient((*kafka.Client).AlterPartitionReassignments, request, func(r *kafka.AlterPartitionReassignmentsResponse) (any, error) {
		for _, each := range r.PartitionResults {
			r.Error = errors.Join(r.Error, each.Error)
		}
		return nil, r.Error
	})
}

func reassignments(args) (any, error) {
	request := kafka.ListPartitionReassignmentsRequest{Timeout: timeout}
	return withClient((*kafka.Client).ListPartitionReassignments, request, func(r *kafka.ListPartitionReassignmentsResponse) (any, error) {
		all := []place{}
		for name, topic := range r.Topics {
			for _, each := range topic.Partitions {
				all = append(all, place{name, int32(each.PartitionIndex)})
			}
		}
		return all, r.Error
	})
}
