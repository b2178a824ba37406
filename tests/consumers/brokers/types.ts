// Type-checked but never run: the inboxes accept the clients' message types.

import type * as confluent from '@confluentinc/kafka-javascript'
import type * as jetstream from '@nats-io/jetstream'
import type * as core from '@nats-io/nats-core'
import type * as kafkajs from 'kafkajs'
import type * as nats from 'nats'
import type * as rdkafka from 'node-rdkafka'
import type { InboxMessage } from '../../../packages/js/lib/types'

type Accepted<Message extends InboxMessage> = Message

export type Messages = [
  Accepted<kafkajs.KafkaMessage>,
  Accepted<confluent.KafkaJS.KafkaMessage>,
  Accepted<confluent.Message>,
  Accepted<rdkafka.Message>,
  Accepted<nats.Msg | nats.JsMsg | nats.StoredMsg>,
  Accepted<core.Msg | jetstream.JsMsg | jetstream.StoredMsg>,
  // @ts-expect-error: not the message, but the object that contains it
  Accepted<kafkajs.EachMessagePayload>,
]
