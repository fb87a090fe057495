// Reads topics as a group until it is killed, and prints topic, offset and value of each record.
// Arguments: SERVERS GROUP TOPIC...
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/segmentio/kafka-go"
)

func main() {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers:        []string{os.Args[1]},
		GroupID:        os.Args[2],
		GroupTopics:    os.Args[3:],
		IsolationLevel: kafka.ReadCommitted,
		ErrorLogger:    kafka.LoggerFunc(log.Printf),
	})
	for {
		message, err := reader.FetchMessage(context.Background())
		if err != nil {
			log.Fatal(err)
		}
		// kafka-go takes a transaction marker for a record, from Apache Kafka too.
		if string(message.Key) == "\x00\x00\x00\x01" {
			continue
		}
		fmt.Println(message.Topic, message.Offset, string(message.Value))
	}
}
