// Reads the first partition of some topics with kafka-go, and prints each record as a JSON array.
// Its arguments are the brokers, and a JSON object with the end offset of each topic.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"github.com/segmentio/kafka-go"
)

func read(brokers []string, topic string, end int64) {
	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers:        brokers,
		Topic:          topic,
		IsolationLevel: kafka.ReadCommitted,
		MaxWait:        time.Second,
	})
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	for {
		message, err := reader.ReadMessage(ctx)
		if errors.Is(err, context.Canceled) {
			return
		}
		if err != nil {
			log.Fatalf("%s: %v", topic, err)
		}
		key, _ := json.Marshal(string(message.Key))
		fmt.Printf("[%q, %d, %s]\n", topic, message.Offset, key)
		if message.Offset == end-1 {
			// Repeated records would arrive during this time.
			time.AfterFunc(2*time.Second, cancel)
		}
	}
}

func main() {
	var ends map[string]int64
	if err := json.Unmarshal([]byte(os.Args[2]), &ends); err != nil {
		log.Fatal(err)
	}
	var readers sync.WaitGroup
	for topic, end := range ends {
		readers.Add(1)
		go func(topic string, end int64) {
			defer readers.Done()
			read(strings.Split(os.Args[1], ","), topic, end)
		}(topic, end)
	}
	readers.Wait()
}
