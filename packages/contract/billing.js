// Billing consumer for crash_test.py.
// Usage: node billing.js MONGODB AMQP EXCHANGE QUEUE CRASH_AFTER
//
// Kills itself after committing CRASH_AFTER bills, before acknowledging the last message.

const { writeSync } = require('node:fs')
const { connect } = require('amqplib')
const { MongoClient } = require('mongodb')
const { Inbox } = require('toa-outbox')

async function main(mongodb, amqp, exchange, queue, crashAfter) {
  const db = new MongoClient(mongodb).db()
  const inbox = await Inbox.open(db)
  const channel = await (await connect(amqp)).createChannel()
  channel.on('close', () => process.exit(1))
  await channel.assertExchange(exchange, 'fanout')
  await channel.assertQueue(queue)
  await channel.bindQueue(queue, exchange, '')
  await channel.prefetch(20)
  let billed = 0
  await channel.consume(queue, async (message) => {
    const bill = { order: JSON.parse(message.content)._id, by: queue }
    if (!(await inbox.once(queue, message, (session) => db.collection('bills').insertOne(bill, { session })))) {
      writeSync(1, 'duplicate\n')
    } else if (++billed === Number(crashAfter)) {
      writeSync(1, 'killed\n')
      process.kill(process.pid, 'SIGKILL')
    }
    channel.ack(message)
  })
}

main(...process.argv.slice(2))
