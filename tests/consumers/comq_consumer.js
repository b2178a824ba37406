#!/usr/bin/env node
// Test consumer using comq, Toa's client.
// Usage: comq_consumer.js URI EXCHANGE GROUP COUNT [SECONDS]
//
// Prints `ready` once the queue is bound, then one {id, type, body} line per message, with the body
// as decoded by comq.

const { connect } = require('comq')
const { uri, exchange, group, report, done } = require('./common')

async function main() {
  const io = await connect(uri)
  await io.consume(exchange, group, (body, properties) => report(properties, body))
  console.log('ready')
  await done
  await io.close() // waits for pending acks
  process.exit()
}

main()
