// kafka-go: its Writer, its Reader, and its Client for single requests.
package main

import (
	"context"
	"time"

	"github.com/segmentio/kafka-go"
)

// CreateTopics with ValidateOnly waits this long for the topic to appear.
const timeout = 10 * time.Second

// A Transport caches metadata, so each operation gets its own.
func withClient[Request, Response any](
	send func(*kafka.Client, context.Context, *Request) (*Response, error), request Request, result func(*Response) (any, error),
) (any, error) {
	transport := &kafka.Transport{}
	defer transport.CloseIdleConnections()
	client := &kafka.Client{Addr: kafka.TCP(bootstrap()...), Timeout: timeout, Transport: transport}
	response, err := send(client, context.Background(), &request)
	if err != nil {
		return nil, err
	}
	return result(response)
}

func notOffered(args) (any, error) { return nil, errNotOffered }

// Its Writer has no transactions, its Reader can't pause, and its Client lacks these requests.
var copyTopic, fence, pause, deleteRecords, logDirs verb = notOffered, notOffered, notOffered, notOffered, notOffered
