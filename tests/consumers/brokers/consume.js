'use strict'

// Passes the messages of every client of a broker to every inbox. Usage: consume.js aws|kafka|nats
// tests/integration/clients/brokers.rs describes the environment.

const assert = require('node:assert/strict')
const { promisify } = require('node:util')
const confluent = require('@confluentinc/kafka-javascript')
const jetstream = require('@nats-io/jetstream')
const transport = require('@nats-io/transport-node')
const Sqlite = require('better-sqlite3')
const kafkajs = require('kafkajs')
const { MongoClient } = require('mongodb')
const nats = require('nats')
const { Inbox, MissingId } = require('../../../packages/js')
const sql = require('../../../packages/js/sql')

const { ADDRESS, SOURCE, MONGODB, DATABASE } = process.env
const [COUNT, KEYS, WEBHOOKS] = ['COUNT', 'KEYS', 'WEBHOOKS'].map((name) => JSON.parse(process.env[name]))

/** Resolves to the first `COUNT` messages that `start` passes to its callback. */
function collect(start) {
  const messages = []
  return new Promise((resolve, reject) => {
    start((message) => void (messages.push(message) === COUNT && resolve(messages))).catch(reject)
  })
}

function readEachMessage(consumer, subscription) {
  return collect(async (add) => {
    await consumer.connect()
    await consumer.subscribe({ topics: [SOURCE], ...subscription })
    await consumer.run({ eachMessage: async ({ message }) => add(message) })
  }).finally(() => consumer.disconnect())
}

function readRdkafka() {
  const consumer = new confluent.KafkaConsumer({ 'bootstrap.servers': ADDRESS, 'group.id': 'unused' })
  return collect(async (add) => {
    await promisify(consumer.connect).call(consumer, {})
    consumer.on('data', add).assign([{ topic: SOURCE, partition: 0, offset: 0 }]).consume()
  }).finally(() => promisify(consumer.disconnect).call(consumer))
}

/** Returns a reader for each of a NATS library's three message types. */
function natsReaders(library, connect, openManager) {
  const readers = {
    core: (connection, manager) =>
      collect(async (add) => {
        const subject = `deliver.${library}`
        connection.subscribe(subject, { callback: (_, message) => add(message) })
        await manager.consumers.add(SOURCE, { deliver_subject: subject, ack_policy: 'none' })
      }),
    jetstream: async (_, manager) => {
      const consumer = await manager.jetstream().consumers.get(SOURCE)
      const messages = []
      for await (const message of await consumer.fetch({ max_messages: COUNT })) messages.push(message)
      return messages
    },
    stored: (_, manager) => Promise.all(Array.from({ length: COUNT }, (_, index) => manager.streams.getMessage(SOURCE, { seq: index + 1 }))),
  }
  const connected = (read) => async () => {
    const connection = await connect({ servers: ADDRESS })
    return read(connection, await openManager(connection)).finally(() => connection.close())
  }
  return Object.fromEntries(Object.entries(readers).map(([type, read]) => [`${library}-${type}`, connected(read)]))
}

const CLIENTS = {
  // The JavaScript SDK returns the same objects as boto3.
  aws: { sdk: () => require(SOURCE) },
  kafka: {
    kafkajs() {
      const kafka = new kafkajs.Kafka({ brokers: [ADDRESS], logLevel: kafkajs.logLevel.NOTHING })
      return readEachMessage(kafka.consumer({ groupId: `${SOURCE}-kafkajs`, maxWaitTimeInMs: 100 }), { fromBeginning: true })
    },
    confluent() {
      const kafka = new confluent.KafkaJS.Kafka({ kafkaJS: { brokers: [ADDRESS] } })
      return readEachMessage(kafka.consumer({ kafkaJS: { groupId: `${SOURCE}-confluent`, fromBeginning: true } }))
    },
    rdkafka: readRdkafka,
  },
  nats: {
    ...natsReaders('nats2', nats.connect, (connection) => connection.jetstreamManager()),
    ...natsReaders('nats3', transport.connect, jetstream.jetstreamManager),
  },
}

/** Claims the messages and then the webhooks in an empty inbox, and compares its keys. */
async function check(name, messages, claim, listKeys) {
  const outcomes = { new: 0, duplicate: 0, foreign: 0 }
  for (const message of [...messages, ...WEBHOOKS]) {
    try {
      outcomes[(await claim(message)) ? 'new' : 'duplicate']++
    } catch (error) {
      if (!(error instanceof MissingId && error.message.includes(process.argv[2] === 'aws' ? 'toa-meta' : 'toa-row'))) throw error
      outcomes.foreign++
    }
  }
  console.log(name, outcomes)
  assert.deepEqual((await listKeys()).sort(), KEYS)
  assert.deepEqual(outcomes, { new: KEYS.length, duplicate: COUNT + WEBHOOKS.length - KEYS.length - 1, foreign: 1 })
}

async function checkMongodb(name, messages) {
  const client = new MongoClient(MONGODB)
  const inbox = await Inbox.open(client.db(DATABASE), { collection: name })
  await check(`${name} mongodb`, messages, (message) => inbox.once('billing', message, async () => {}), () => inbox.records.distinct('_id'))
  await client.close()
}

async function checkSql(name, messages) {
  const db = new Sqlite(':memory:')
  const inbox = await sql.Inbox.open(db)
  const claim = db.transaction((message) => inbox.claim(db, 'billing', message))
  await check(`${name} sql`, messages, claim, () => db.prepare('SELECT message_key FROM inbox').pluck().all())
}

async function main(broker) {
  for (const [name, read] of Object.entries(CLIENTS[broker])) {
    const messages = await read()
    await checkMongodb(name, messages)
    await checkSql(name, messages)
  }
}

main(process.argv[2])
