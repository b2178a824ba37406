// A Watermill consumer. Run `go run .`.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"

	"github.com/ThreeDotsLabs/watermill"
	"github.com/ThreeDotsLabs/watermill-amqp/v3/pkg/amqp"
	"github.com/ThreeDotsLabs/watermill/message"
	"github.com/rabbitmq/amqp091-go"
)

// eventMarshaler replaces the default one, which ignores the message's id, and fails on a header
// that is not a string, such as toa-seq.
type eventMarshaler struct{ amqp.DefaultMarshaler }

func (eventMarshaler) Unmarshal(delivery amqp091.Delivery) (*message.Message, error) {
	event := message.NewMessage(delivery.MessageId, delivery.Body)
	for name, value := range delivery.Headers {
		event.Metadata.Set(name, fmt.Sprint(value))
	}
	return event, nil
}

func main() {
	queue := amqp.GenerateQueueNameConstant("billing.watermill")
	config := amqp.NewDurablePubSubConfig(os.Getenv("AMQP_URL"), queue)
	config.Marshaler = eventMarshaler{}

	subscriber, err := amqp.NewSubscriber(config, watermill.NewStdLogger(false, false))
	if err != nil {
		log.Fatal(err)
	}
	events, err := subscriber.Subscribe(context.Background(), "shop.orders.placed")
	if err != nil {
		log.Fatal(err)
	}

	for event := range events {
		var order struct{ ID int }
		if err := json.Unmarshal(event.Payload, &order); err != nil {
			log.Fatal(err)
		}
		fmt.Println("billing order", order.ID)
		event.Ack()
	}
}
