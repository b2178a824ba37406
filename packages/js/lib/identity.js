'use strict'

// Derives the inbox key from a received message.

const { isAwsMessage, readAwsIdentity } = require('./aws')
const { header, signedId } = require('./webhook')

/** The percent-encoded headers of webhook requests, Kafka records and NATS messages. */
const TOA_HEADERS = ['toa-row', 'toa-label', 'toa-component']
const CLOUD_EVENT_HEADERS = ['ce-toarow', 'ce-toalabel', 'ce-source']
const AMQP_PROPERTIES = ['messageId', 'type', 'appId']

/** The field names of the row id, label and component in each message format. */
const IDENTITY_FIELDS = [
  TOA_HEADERS,
  ['toarow', 'toalabel', 'source'], // CloudEvent; first, as it may also have `row` or `type`
  ['row', 'label', 'component'], // webhook body element
  AMQP_PROPERTIES,
  CLOUD_EVENT_HEADERS,
]

/** Marks a RabbitMQ message whose body is the envelope of the Toa framework: `{ id, payload }`. */
const TOA_ENVELOPE_HEADER = 'toa.io/amqp'
const TOA_ID = /^[0-9a-f]{32}$/

class MissingId extends TypeError {
  name = 'MissingId'
}

/** Returns the deduplication key. It is per consumer and independent of the message format. */
function recordId(consumer, message) {
  if (!isIdSegment(consumer)) {
    throw new TypeError("The consumer name must be a non-empty string without '/', such as 'billing'")
  }

  const [row, label, component] = readIdentity(message)
  const hasRow = isNonEmptyString(row)
  const hasLabel = isIdSegment(label)

  if (!(hasRow && hasLabel) && isAwsMessage(message)) throw missingMetaError(consumer)
  if (!hasRow) {
    const location =
      'message_id in RabbitMQ, toa-row in Kafka and NATS, a matching webhook-id or row in a webhook, ' +
      'id in the body of a Toa message'
    throw missingIdError(consumer, 'id', location)
  }
  if (!hasLabel) {
    throw missingIdError(consumer, 'label', 'type in RabbitMQ, toa-label in Kafka and NATS, label in a webhook')
  }

  // The component is optional in hand-built identities.
  return `${consumer}/${component ?? ''}/${label}/${row}`
}

/** Returns the row id, label and component, or nothing if they are missing or wrongly encoded. */
function readIdentity(message) {
  // Anyone who has captured a request can add or replace the headers that are not signed.
  if (header(Object(message), 'webhook-signature') != null) return readIdentity(signedId(message))

  const toaId = readToaId(message)
  // Toa's id covers the component and the event.
  if (toaId) return [toaId, 'toa']

  const properties = Object(message?.properties ?? message)

  // An event header may have the name of an AWS field, so the other formats come first. The
  // exception is RabbitMQ, because a Lambda record has a `messageId` too.
  if (isAwsMessage(message)) {
    const names = findFormat(properties, IDENTITY_FIELDS)
    if (names === undefined || names === AMQP_PROPERTIES) return readAwsIdentity(message)
  }

  const headers = readHeaders(properties)
  try {
    // The properties come first, because an event may carry the headers of the message that caused it.
    return readFields(properties, IDENTITY_FIELDS) ?? readFields(headers, [TOA_HEADERS, CLOUD_EVENT_HEADERS]) ?? []
  } catch (error) {
    if (error instanceof URIError) return []
    throw error
  }
}

function readHeaders(properties) {
  const headers = Array.isArray(properties) ? properties : (properties.headers ?? properties.header)
  // node-rdkafka has one object per header.
  return Array.isArray(headers) ? Object.assign({}, ...headers) : Object(headers)
}

/** Returns the decoded values of the first format whose row id is in `fields`, if there is one. */
function readFields(fields, formats) {
  const names = findFormat(fields, formats)
  return names?.map((name) => decode(name, lookUp(fields, name)))
}

function findFormat(fields, formats) {
  return formats.find(([rowName]) => lookUp(fields, rowName) != null)
}

/** Returns the id in Toa's envelope, given that envelope or an `amqplib` message that has one. */
function readToaId(message) {
  let body = message
  if (message?.properties?.headers?.[TOA_ENVELOPE_HEADER] != null) {
    try {
      body = JSON.parse(message.content)
    } catch {
      return undefined
    }
  }

  const isEnvelope = typeof body?.id === 'string' && TOA_ID.test(body.id) && 'payload' in body && !('row' in body)
  return isEnvelope ? body.id : undefined
}

/** Returns a field's value. The last of a repeated header wins. */
function lookUp(fields, name) {
  if (typeof fields.last === 'function') return fields.last(name) || undefined // NATS

  const value = header(fields, name)
  return TOA_HEADERS.includes(name) && Array.isArray(value) ? value.at(-1) : value
}

function decode(name, value) {
  const isHeader = TOA_HEADERS.includes(name)
  if (isHeader && Buffer.isBuffer(value)) value = value.toString()

  // The CloudEvent `source` is percent-encoded too.
  const isEncoded = isHeader || name.endsWith('source')
  if (isEncoded && isNonEmptyString(value)) return decodeURIComponent(value)

  // An ObjectId or a UUID.
  return value?.toHexString?.() ?? value
}

function isNonEmptyString(value) {
  return typeof value === 'string' && value !== ''
}

/** Slashes separate the segments of a record id, so only the last one, the row id, may have any. */
function isIdSegment(value) {
  return isNonEmptyString(value) && !value.includes('/')
}

function missingIdError(consumer, field, location) {
  return new MissingId(
    `Consumer ${consumer} cannot deduplicate a message with no ${field} (${location}). ` +
      'Pass the message exactly as received, and check that toa-outbox sent it'
  )
}

function missingMetaError(consumer) {
  return new MissingId(
    `Consumer ${consumer} cannot deduplicate an SQS or SNS message with no valid toa-meta attribute. ` +
      "Receive it with MessageAttributeNames: ['All'], pass each record or message rather than the whole " +
      'Lambda event or response, and check that toa-outbox sent it'
  )
}

module.exports = { MissingId, recordId }
