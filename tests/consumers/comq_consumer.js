#!/usr/bin/env node
// Test consumer using comq, Toa's client.
// Usage: comq_consumer.js URI GROUP EXCHANGE...
//
// Prints `ready` once a queue is bound to each exchange, then one JSON line per message, with the
// body as decoded by comq. `toaId` is the id that Toa would give the message. Runs until its
// standard input is closed.

const { createHash } = require('node:crypto')
const { connect } = require('comq')

const NAMESPACE = Buffer.from('26bd9bc6675c44659b429e008b20befe', 'hex')

/** Returns the UUIDv5 (RFC 9562) of a row id and the full name of an event. */
function toaId(row, event) {
  const name = `${row.length}:${row}${event.length}:${event}`
  const uuid = createHash('sha1').update(NAMESPACE).update(name).digest().subarray(0, 16)
  uuid[6] = 0x50 + (uuid[6] % 16)
  uuid[8] = 0x80 + (uuid[8] % 64)
  return uuid.toString('hex')
}

async function main(uri, group, ...exchanges) {
  process.stdin.on('end', () => process.exit()).resume()
  const io = await connect(uri)
  let announce
  const ready = new Promise((resolve) => (announce = resolve))
  for (const exchange of exchanges) {
    await io.consume(exchange, group, async (body, { messageId: id, type, headers }) => {
      await ready
      console.log(JSON.stringify({ id, type, headers, body, toaId: toaId(id, exchange) }))
    })
  }
  console.log('ready')
  announce()
}

main(...process.argv.slice(2))
