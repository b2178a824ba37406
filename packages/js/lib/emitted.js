'use strict'

const { uuid7 } = require('./uuid')

async function emitted(outbox, work) {
  // Ids are monotonic, so this is a lower bound for the rows that `work` writes.
  const start = uuid7()
  await work()
  const rows = outbox.rows.find({ _id: { $gt: start } }, { readPreference: 'primary' })
  return (await rows.sort({ _id: 1 }).toArray()).map(toEvent)
}

/** Converts a row back to the argument of `emit`. */
function toEvent({ event, headers }) {
  const result = 'name' in event ? toMessage(event) : { before: event.origin, after: event.state }
  if (headers) result.headers = headers
  return result
}

function toMessage({ name, payload, key }) {
  const message = { name }
  if (payload !== null) message.payload = payload
  if (key !== null) message.key = key
  return message
}

module.exports = { emitted }
