package main

import (
	"context"
	"time"

	"github.com/segmentio/kafka-go"
)

func newReader(topic string, partition int32, wait time.Duration) *kafka.Reader {
	return kafka.NewReader(kafka.ReaderConfig{Brokers: bootstrap(), Topic: topic, Partition: int(partition), MaxWait: wait})
}

func recordOf(m kafka.Message) record {
	partition, timestamp := int32(m.Partition), m.Time.UnixMilli()
	found := record{Key: text(m.Key), Value: text(m.Value), Partition: &partition, Timestamp: &timestamp, Offset: &m.Offset}
	for _, header := range m.Headers {
		found.Headers = append(found.Headers, [2]string{header.Key, string(header.Value)})
	}
	return found
}

// forward sends the records of a Reader to a channel until the context ends.
func forward(ctx context.Context, reader *kafka.Reader, records chan<- record, fail context.CancelCauseFunc) {
	defer reader.Close()
	for {
		m, err := reader.FetchMessage(ctx)
		if err != nil {
			fail(err)
			return
		}
		select {
		case records <- recordOf(m):
		case <-ctx.Done():
		}
	}
}

func read(a args) (any, error) {
	if a.Rack != "" {
		return nil, errNotOffered
	}
	ctx, end := context.WithCancelCause(context.Background())
	defer end(nil)
	records := make(chan record)
	for _, partition := range a.Partitions {
		reader := newReader(a.Topic, partition, time.Duration(a.WaitMs)*time.Millisecond)
		must(reader.SetOffset(a.Start))
		go forward(ctx, reader, records, end)
	}
	found := []record{}
	for len(found) < a.Count {
		select {
		case each := <-records:
			found = append(found, each)
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	return found, nil
}

func seek(a args) (any, error) {
	reader := newReader(a.Topic, 0, time.Second)
	defer reader.Close()
	offsets := []int64{}
	for len(offsets) <= a.Count {
		if len(offsets) == a.Count {
			must(reader.SetOffset(a.BackTo))
		}
		m, err := reader.FetchMessage(context.Background())
		if err != nil {
			return nil, err
		}
		offsets = append(offsets, m.Offset)
	}
	return offsets, nil
}

func offsetFor(a args) (any, error) {
	reader := newReader(a.Topic, a.Partition, time.Second)
	defer reader.Close()
	err := reader.SetOffsetAt(context.Background(), time.UnixMilli(a.Timestamp))
	return reader.Offset(), err
}
