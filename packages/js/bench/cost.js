'use strict'

// Measures the CPU time of `emit` and the inbox beside the same work written by hand.
//
// Usage: node bench/cost.js [--mongodb URI] [--postgres URL] [--rounds N] [--data orders|reports] [--only REGEX]
//
// Prints one line of JSON per case, with the median microseconds per event of `ours` and `bare`.
// A transaction has no other writes, which would hide the difference. The time is that of this
// process, so it includes the database only for SQLite.
//
// It creates and drops its own database on each server, and runs `init` with the binary in
// TOA_OUTBOX_BIN. `--only` selects cases by a name such as "sqlite emit many 1 KB".

const { execFileSync } = require('node:child_process')
const { randomInt, randomUUID } = require('node:crypto')
const { mkdtempSync, rmSync } = require('node:fs')
const { tmpdir } = require('node:os')
const { join } = require('node:path')
const { parseArgs } = require('node:util')
const Sqlite = require('better-sqlite3')
const { Mongoose, mongo } = require('mongoose')
const pg = require('pg')

const { Inbox, Outbox } = require('toa-outbox')
const sql = require('toa-outbox/sql')
const { createPayloads, SHAPES } = require('./data')

const DATABASE = `toa_outbox_js_cost_${process.pid}`
const ROUND_MICROSECONDS = 50_000
const TURN_MICROSECONDS = 10_000
const MANY = 100
const KEYS = 16

/**
 * `count` is the number of different payloads, and `warmUpTime` is in microseconds. The compiler's
 * threads count as CPU time, and optimize a function only after thousands of calls.
 */
const SIZES = [
  { label: '1 KB', bytes: 1024, count: 100, warmUpTime: 700_000 },
  { label: '100 KB', bytes: 102_400, count: 10, warmUpTime: 100_000 },
]

const { values: options } = parseArgs({
  options: {
    mongodb: { type: 'string' },
    postgres: { type: 'string' },
    rounds: { type: 'string', default: '7' },
    data: { type: 'string', default: 'orders' },
    only: { type: 'string', default: '' },
  },
})

const rounds = Number(options.rounds)
const shape = SHAPES[options.data]

async function main() {
  if (!Number.isInteger(rounds) || rounds < 1) throw new Error('--rounds must be a positive integer')
  if (!shape) throw new Error(`--data must be one of ${Object.keys(SHAPES).join(', ')}`)

  if (options.mongodb) await benchMongodb(options.mongodb)
  if (options.postgres) await benchPostgres(options.postgres)
  await benchSqlite()
}

async function benchMongodb(uri) {
  const mongoose = new Mongoose({ autoCreate: false, autoIndex: false })
  const Model = mongoose.model('Model', new mongoose.Schema(shape.schema))
  const client = await new mongo.MongoClient(uri).connect()
  const db = client.db(DATABASE)

  try {
    const plain = await Outbox.open(db, 'plain')
    const ordered = await Outbox.open(db, 'ordered', { ordered: true })
    const inbox = await Inbox.open(db)

    const transaction = (work, settings) => client.withSession((session) => session.withTransaction(work, settings))
    const each = (write) => (inputs) =>
      transaction(async (session) => {
        for (const input of inputs) await write(session, input)
      })

    const buildRow = (payload, key) => ({
      _id: new mongo.UUID(),
      lane: randomInt(128),
      published: false,
      pending: mongo.Long.fromNumber(Date.now()),
      event: { name: 'placed', payload, key },
    })

    async function insertOrdered(session, { payload, key }) {
      const update = { $inc: { seq: mongo.Long.ONE }, $setOnInsert: { lane: randomInt(128) } }
      const settings = { session, upsert: true, returnDocument: 'after' }
      const { seq, lane } = await ordered.counters.findOneAndUpdate({ _id: key }, update, settings)

      const row = { ...buildRow(payload, key), key, seq: mongo.Long.fromNumber(seq), lane }
      await ordered.rows.insertOne(row, { session })
    }

    // An upsert, because a duplicate key error would abort the transaction.
    async function claim(session, message) {
      const update = { $setOnInsert: { at: new Date() } }
      await inbox.records.updateOne({ _id: inboxKey(message) }, update, { upsert: true, session })
    }

    const majority = { readConcern: { level: 'majority' }, writeConcern: { w: 'majority' } }
    const emit = {
      ours: each((session, { payload, key }) => plain.emit(session, { name: 'placed', payload, key })),
      bare: each((session, { payload, key }) => plain.rows.insertOne(buildRow(payload, key), { session })),
    }

    const operations = {
      emit,
      'emit ordered': {
        ours: each((session, { payload, key }) => ordered.emit(session, { name: 'placed', payload, key })),
        bare: each(insertOrdered),
      },
      'emit model': {
        prepare: (payload) => new Model(payload),
        ours: emit.ours,
        bare: each((session, { payload, key }) => plain.rows.insertOne(buildRow(payload.toObject(), key), { session })),
      },
      'emit many': { ...emit, events: MANY },
      inbox: {
        prepare: toBody,
        ours: ([input]) => inbox.once('billing', toMessage(input), async () => {}),
        bare: ([input]) => transaction((session) => claim(session, toMessage(input)), majority),
      },
    }

    const clear = () => Promise.all([plain.rows, ordered.rows, inbox.records].map((rows) => rows.deleteMany()))
    await report('mongodb', operations, clear)
  } finally {
    await db.dropDatabase()
    await client.close()
  }
}

async function benchPostgres(serverUrl) {
  const url = new URL(serverUrl)
  url.pathname = DATABASE

  const admin = new pg.Client({ connectionString: serverUrl })
  const db = new pg.Client({ connectionString: url.href })
  await admin.connect()

  try {
    await admin.query(`CREATE DATABASE ${DATABASE}`)
    init(url.href)
    await db.connect()
    const inbox = await sql.Inbox.open(db)

    const each = (write) => async (inputs) => {
      await db.query('BEGIN')
      for (const input of inputs) await write(input)
      await db.query('COMMIT')
    }

    function insertInto(table) {
      const text = `INSERT INTO ${table} (event_id, name, msg_key, payload) VALUES ($1, $2, $3, $4)`
      return (values) => db.query(text, values)
    }
    const claim = (key) => db.query('INSERT INTO inbox (message_key) VALUES ($1) ON CONFLICT DO NOTHING', [key])

    const clear = () => db.query('TRUNCATE outbox, ordered_outbox, inbox CASCADE')
    await report('postgres', sqlOperations({ db, inbox, each, insertInto, claim }), clear)
  } finally {
    await db.end()
    await admin.query(`DROP DATABASE IF EXISTS ${DATABASE}`)
    await admin.end()
  }
}

async function benchSqlite() {
  const folder = mkdtempSync(join(tmpdir(), 'toa-outbox-'))
  const file = join(folder, 'shop.db')
  const db = new Sqlite(file)

  try {
    db.pragma('journal_mode = WAL')
    init(`sqlite://${file}`)
    const inbox = await sql.Inbox.open(db)

    const each = (write) => db.transaction((inputs) => inputs.forEach(write))

    function insertInto(table) {
      const statement = db.prepare(`INSERT INTO ${table} (event_id, name, msg_key, payload) VALUES (?, ?, ?, ?)`)
      return (values) => statement.run(values)
    }
    const claimStatement = db.prepare('INSERT INTO inbox (message_key) VALUES (?) ON CONFLICT DO NOTHING')
    const claim = (key) => claimStatement.run(key)

    const clear = () => db.exec('DELETE FROM outbox; DELETE FROM ordered_outbox; DELETE FROM inbox')
    await report('sqlite', sqlOperations({ db, inbox, each, insertInto, claim }), clear)
  } finally {
    db.close()
    rmSync(folder, { recursive: true })
  }
}

/** On SQL, a trigger numbers the events of an ordered outbox, so only the table differs. */
function sqlOperations({ db, inbox, each, insertInto, claim }) {
  function emitInto(table) {
    const insert = insertInto(table)
    return {
      ours: each(({ payload, key }) => sql.emit(db, { name: 'placed', payload, key }, { table })),
      bare: each(({ payload, key }) => insert([randomUUID(), 'placed', key, JSON.stringify(payload)])),
    }
  }

  return {
    emit: emitInto('outbox'),
    'emit ordered': emitInto('ordered_outbox'),
    'emit many': { ...emitInto('outbox'), events: MANY },
    inbox: {
      prepare: toBody,
      ours: each((input) => inbox.claim(db, 'billing', toMessage(input))),
      bare: each((input) => claim(inboxKey(toMessage(input)))),
    },
  }
}

function init(url) {
  const binary = process.env.TOA_OUTBOX_BIN ?? 'toa-outbox'
  // The binary refuses variables that it does not know, such as TOA_OUTBOX_BIN.
  const env = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith('TOA_')))
  const settings = { cwd: tmpdir(), env, encoding: 'utf8', stdio: 'pipe' }
  const run = (...args) => execFileSync(binary, ['init', '--store', url, ...args], settings)

  run('--name', 'shop.plain', 'outbox')
  run('--name', 'shop.ordered', '--ordered', 'ordered_outbox')
}

function toBody(payload) {
  return Buffer.from(JSON.stringify(payload))
}

/** Returns a new message as `amqplib` delivers it. */
function toMessage({ payload }) {
  const properties = {
    contentType: 'application/json',
    contentEncoding: undefined,
    headers: {},
    deliveryMode: 2,
    priority: undefined,
    correlationId: undefined,
    replyTo: undefined,
    expiration: undefined,
    messageId: randomUUID(),
    timestamp: undefined,
    type: 'placed',
    userId: undefined,
    appId: 'shop.orders',
    clusterId: undefined,
  }
  return { content: payload, fields: {}, properties }
}

function inboxKey({ properties }) {
  return `billing/${properties.appId}/${properties.type}/${properties.messageId}`
}

/** Measures and prints each operation at each size. A variant writes its inputs in one transaction. */
async function report(store, operations, clear) {
  for (const [operation, { ours, bare, events = 1, prepare = (payload) => payload }] of Object.entries(operations)) {
    for (const { label, bytes, count, warmUpTime } of SIZES) {
      if (!new RegExp(options.only).test(`${store} ${operation} ${label}`)) continue

      const payloads = createPayloads(shape, bytes, count).map(prepare)
      const inputs = Array.from({ length: Math.max(count, events) }, (_, index) => ({
        payload: payloads[index % count],
        key: `order-${index % KEYS}`,
      }))
      const transactions = events === 1 ? inputs.map((input) => [input]) : [inputs]

      const times = await compare({ ours, bare }, transactions, warmUpTime, clear)
      console.log(JSON.stringify({ store, operation, payload: label, ...times }))
    }
  }
}

/** Returns each variant's median CPU time per event, in microseconds. */
async function compare({ ours, bare }, transactions, warmUpTime, clear) {
  await warmUp(ours, transactions, warmUpTime)
  const transactionTime = await warmUp(bare, transactions, warmUpTime)

  // The variants take short turns, so that a change in the machine's speed affects both.
  const turnLength = Math.ceil(TURN_MICROSECONDS / transactionTime)
  const turns = Math.ceil(ROUND_MICROSECONDS / (turnLength * transactionTime))
  const events = turns * turnLength * transactions[0].length
  const variants = [ours, bare].map((run) => ({ run, count: 0, samples: Array(rounds).fill(0) }))

  for (let round = 0; round < rounds; round++) {
    await clear()

    for (let turn = 0; turn < turns; turn++) {
      for (const variant of randomInt(2) ? variants : [...variants].reverse()) {
        const start = cpuTime()
        for (let left = turnLength; left > 0; left--) await variant.run(transactions[variant.count++ % transactions.length])
        variant.samples[round] += (cpuTime() - start) / events
      }
    }
  }

  return { ours: median(variants[0].samples), bare: median(variants[1].samples) }
}

/** Returns the mean CPU time of a transaction. */
async function warmUp(run, transactions, duration) {
  const start = cpuTime()
  let count = 0
  while (cpuTime() - start < duration) await run(transactions[count++ % transactions.length])
  return (cpuTime() - start) / count
}

function cpuTime() {
  const { user, system } = process.cpuUsage()
  return user + system
}

function median(samples) {
  const middle = samples.sort((a, b) => a - b)[samples.length >> 1]
  return Number(middle.toFixed(1))
}

main()
