#!/usr/bin/env node
// Test consumer using amqplib. Usage: amqplib_consumer.js URI EXCHANGE QUEUE COUNT [SECONDS]
//
// Prints `ready` once the queue is bound, then one {id, type, body} line per message.

const { connect } = require('amqplib')
const { uri, exchange, group: queue, report, done } = require('./common')

async function main() {
  const connection = await connect(uri)
  const channel = await connection.createChannel()
  await channel.assertExchange(exchange, 'fanout', { durable: true })
  await channel.assertQueue(queue, { durable: true })
  await channel.bindQueue(queue, exchange, '')
  await channel.consume(queue, (message) => {
    report(message.properties, JSON.parse(message.content))
    channel.ack(message)
  })
  console.log('ready')
  await done
  await channel.close() // flushes pending acks
  await connection.close()
  process.exit()
}

main()
