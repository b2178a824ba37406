'use strict'

const { isUuid } = require('./bson')
const { describe, formatKey, validateBinary } = require('./event')
const { splitTenant } = require('./tenant')
const { uuid7 } = require('./uuid')

const PRIMARY = { readPreference: 'primary' }

async function emitted(outbox, work) {
  if (!outbox?.rows) throw new TypeError(`emitted expects an Outbox, but its argument is ${describe(outbox)}`)

  const earlier = await outbox.rows.distinct('_id', {}, PRIMARY)

  const start = uuid7()
  await work()
  const end = uuid7()

  // Generated ids are monotonic, so any id outside this range was chosen by the caller.
  const isGenerated = (id) => isUuid(id) && start.compare(id.value()) < 0 && end.compare(id.value()) > 0

  const options = { ...PRIMARY, hint: { $natural: 1 } }
  const rows = await outbox.rows.find({ _id: { $nin: earlier } }, options).toArray()
  return rows.map((row) => (isGenerated(row._id) ? toEvent(row) : { ...toEvent(row), id: toText(row._id) }))
}

/** Converts a row to an `EmittedEvent`. Only the rows of an ordered outbox have a `key`. */
function toEvent({ event, key, headers, notBefore }) {
  const result = 'name' in event ? toMessage(event) : toChange(event, key)
  if (headers) Object.assign(result, splitTenant(headers))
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
  if (key !== null) message.key = toText(key)
  return message
}

/** Names the change as the relay's default labels do. */
function toChange({ origin, state }, key) {
  const isDeleted = state._deleted != null && state._deleted !== false
  const nameIfExisted = isDeleted ? 'deleted' : 'updated'
  const name = origin ? nameIfExisted : 'created'

  return { ...toMessage({ name, payload: state, key: key ?? state._id ?? null }), before: origin }
}

/** An outbox that is not ordered accepts any value as a key. */
function toText(value) {
  return formatKey(value) ?? JSON.stringify(value)
}

async function reset(source) {
  const main = source?.rows ?? source?.records
  if (!main) throw new TypeError(`reset expects an Outbox or an Inbox, but its argument is ${describe(source)}`)

  const collections = [main, source.counters]
  for (const collection of collections) await collection?.deleteMany({})
}

module.exports = { emitted, reset }
