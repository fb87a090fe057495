package main

import (
	"context"
	"errors"
	"time"

	"github.com/segmentio/kafka-go"
)

func produce(a args) (any, error) {
	if a.Idempotent {
		return nil, errNotOffered
	}
	codecs := map[string]kafka.Compression{"gzip": kafka.Gzip, "snappy": kafka.Snappy, "lz4": kafka.Lz4, "zstd": kafka.Zstd}
	acks := map[string]kafka.RequiredAcks{"all": kafka.RequireAll, "1": kafka.RequireOne, "0": kafka.RequireNone}
	transport := &kafka.Transport{}
	defer transport.CloseIdleConnections()
	writer := &kafka.Writer{
		Addr: kafka.TCP(bootstrap()...), Topic: a.Topic, Transport: transport, Balancer: kafka.BalancerFunc(givenOrHashed),
		RequiredAcks: acks[a.Acks], Compression: codecs[a.Codec], BatchTimeout: time.Duration(a.LingerMs) * time.Millisecond,
		MaxAttempts: int(a.TimeoutMs / 100), WriteBackoffMax: 100 * time.Millisecond,
	}
	defer writer.Close()
	messages := []kafka.Message{}
	for _, each := range a.Records {
		messages = append(messages, message(each))
	}
	var failed kafka.WriteErrors
	if err := writer.WriteMessages(context.Background(), messages...); err != nil && !errors.As(err, &failed) {
		return nil, err
	}
	problems := make([]*string, len(a.Records))
	for number, err := range failed {
		if err != nil {
			problems[number] = text([]byte(err.Error()))
		}
	}
	return problems, nil
}

func message(each record) kafka.Message {
	sent := kafka.Message{Key: bytesOf(each.Key), Value: bytesOf(each.Value), WriterData: each.Partition}
	for _, header := range each.Headers {
		sent.Headers = append(sent.Headers, kafka.Header{Key: header[0], Value: []byte(header[1])})
	}
	if each.Timestamp != nil {
		sent.Time = time.UnixMilli(*each.Timestamp)
	}
	return sent
}

func givenOrHashed(sent kafka.Message, partitions ...int) int {
	if given := sent.WriterData.(*int32); given != nil {
		return int(*given)
	}
	return kafka.Murmur2Balancer{}.Balance(sent, partitions...)
}
