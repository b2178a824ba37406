// The types that both entry points export. They must not depend on a database driver.

/** A string of 1 to 255 bytes, a UUID or an ObjectId. A UUID and its string form are different ids. */
export type EventId = string | { _bsontype: 'Binary' | 'ObjectId' }

/** The result of `cancel`. */
export type Cancellation = 'cancelled' | 'may-be-delivered'

/**
 * A different event, or another tenant's endpoint, has this id. Nothing was written, and the
 * transaction can go on.
 */
export class IdTaken extends Error {
  readonly id: EventId
}

/** Headers attached to every message published for the event. */
export type MessageHeaders = Record<string, string | number | boolean>

/** An event that `emitted` returns. It has only the fields that the event was emitted with. */
export interface EmittedEvent<Payload = any> {
  /** For an entity change, `created`, `updated` or `deleted`. */
  name: string
  /** As stored: JSON on SQL, and BSON values on MongoDB. For an entity change, the new state. */
  payload: Payload
  /** The string form of the key. For an entity change, that of the entity's id. */
  key?: string
  /** The string form of the id, if the caller chose it. */
  id?: string
  /** The string form of the tenant. */
  tenant?: string
  headers?: MessageHeaders
  contentType?: string
  notBefore?: Date
  /** The state before an entity change, or null for an insert. */
  before?: Payload | null
}

/**
 * A customer's name: 1 to 63 bytes, without surrounding whitespace, control characters, `/`, `*`,
 * `,` or quotes. An integer, UUID or ObjectId stands for its string form.
 */
export type Tenant = EventId | number | bigint

/** Identifies an endpoint, and the tenant that it must belong to. */
export interface EndpointKey {
  /** 1 to 255 bytes without control characters, unique among all tenants. Stored as a string. */
  id: EventId | number | bigint
  tenant: Tenant
}

/** A webhook that gets the events of one tenant. */
export interface EndpointInput extends EndpointKey {
  /** An http:// or https:// URL of up to 2,048 bytes, without credentials. */
  url: string
  /** 1 to 5 results of `newSecret`. A request has one signature for each. */
  secrets: string | readonly string[]
  /** 1 to 100 patterns of full event names, such as `shop.orders.*` or `*.placed`. Defaults to `*`. */
  events?: string | readonly string[]
  /** Defaults to true. */
  enabled?: boolean
}

/** A stored endpoint. `console.log` omits its URL and secrets, but a copy or its JSON has them. */
export interface Endpoint {
  id: string
  tenant: string
  url: string
  secrets: string[]
  events: string[]
  enabled: boolean
}

/** Returns a random signing secret: `whsec_` followed by 32 bytes in base64. */
export function newSecret(): string

type KafkaHeaders = { [header: string]: string | Uint8Array | (string | Uint8Array)[] | undefined }
type NatsHeaders = { last(header: string): string }

/** A received message, in any of the supported formats. */
export type InboxMessage =
  /** An `amqplib` message. */
  | { properties: { messageId?: any; type?: any; appId?: any; headers?: any } }
  /** The properties that `comq` passes as a consumer's second argument. */
  | { messageId?: any; type?: any; appId?: any; headers?: any }
  /** A message of `kafkajs`, `@confluentinc/kafka-javascript` or `node-rdkafka`. */
  | { offset: string | number; headers?: KafkaHeaders | KafkaHeaders[] }
  /** A core or JetStream message of `nats` or `@nats-io`. A stored message has `header` instead. */
  | { subject: string; headers?: NatsHeaders; header?: NatsHeaders }
  /** A message of `@aws-sdk/client-sqs` or `sqs-consumer`, or a parsed SNS notification. */
  | { Body?: string | undefined; MessageAttributes?: object | undefined }
  /** A record of a Lambda SQS event. */
  | { body: string; messageAttributes: object }
  /** A record of a Lambda SNS event. */
  | { Sns: { MessageAttributes?: object } }
  /** An element of a webhook body, or an identity you construct yourself. */
  | { row: string | { toHexString(): string }; label: string; component?: string }
  /** The body of a message of the Toa framework, which `comq` passes as the first argument. */
  | { id: string; payload: unknown }
  /** A CloudEvent. */
  | { toarow: string; toalabel: string; source?: string }
  /** The headers of a single-message webhook request. */
  | { [header: string]: string | string[] | undefined }
  | { get(header: string): string | null }

/** The message has no id or label, so toa-outbox did not send it. Retrying cannot help. */
export class MissingId extends TypeError {}

/**
 * Verifies a webhook request's signature, and that its timestamp is within five minutes of now.
 *
 * This covers the body, `webhook-id`, and the headers `toa-component`, `toa-label`, `toa-row` and
 * `toa-tenant`.
 *
 * @param headers The request headers, as an object or `Headers`.
 * @param body The raw, unparsed request body.
 * @param secret The sink's secret: `whsec_` followed by base64.
 * @throws InvalidSignature if verification fails. Koa, Fastify and Express 5 respond with 401
 * automatically. With Express 4, pass the error to `next`.
 * @throws TypeError if the body is already parsed, or the secret is empty or malformed.
 */
export function verify(
  headers: { [header: string]: string | string[] | undefined } | { get(header: string): string | null },
  body: string | ArrayBuffer | ArrayBufferView,
  secret: string
): void

/** The signature is missing, wrong or expired. Respond with 401; toa-outbox retries later. */
export class InvalidSignature extends Error {
  readonly status: 401
  readonly statusCode: 401
}

/**
 * The `deserializer` option for NestJS's RabbitMQ transport. Without it, Nest discards every message.
 *
 * The pattern is the event's full name, `<app_id>.<type>`, as in
 * `@EventPattern('shop.orders.placed')`, and the data is the message body. The messages of Nest's
 * own clients pass through unchanged.
 */
export const nestDeserializer: {
  deserialize(body: unknown, properties?: { appId?: string; type?: string }): { pattern: unknown; data: unknown }
}
