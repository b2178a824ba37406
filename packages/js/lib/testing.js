'use strict'

const { isUuid } = require('./bson')
const { validateBinary } = require('./event')
const { uuid7 } = require('./uuid')

const PRIMARY = { readPreference: 'primary' }

async function emitted(outbox, work) {
  const earlier = await outbox.rows.distinct('_id', {}, PRIMARY)

  const start = uuid7()
  await work()
  const end = uuid7()

  // Generated ids are monotonic, so any id outside this range was chosen by the caller.
  const isGenerated = (id) => isUuid(id) && start.compare(id.value()) < 0 && end.compare(id.value()) > 0

  const options = { ...PRIMARY, hint: { $natural: 1 } }
  const rows = await outbox.rows.find({ _id: { $nin: earlier } }, options).toArray()
  return rows.map((row) => (isGenerated(row._id) ? toEvent(row) : { ...toEvent(row), id: row._id }))
}

/** Converts a row back to the argument of `emit`. */
function toEvent({ event, headers, notBefore }) {
  const result = 'name' in event ? toMessage(event) : { before: event.origin, after: event.state }
  if (headers) result.headers = headers
  if (notBefore) result.notBefore = notBefore
  return result
}

function toMessage({ name, payload, contentType, key }) {
  const message = { name }
  if (payload !== null) message.payload = payload
  if (contentType) {
    // Depending on the client's options, the bytes are a Binary or a Buffer.
    message.payload = validateBinary(payload, contentType)
    message.contentType = contentType
  }
  if (key !== null) message.key = key
  return message
}

async function reset(source) {
  const collections = [source.rows ?? source.records, source.counters]
  for (const collection of collections) await collection?.deleteMany({})
}

module.exports = { emitted, reset }
