'use strict'

// An idle connection of `pg` or better-sqlite3 knows whether it is in a transaction, so its writes
// need no statement that checks.

const assert = require('node:assert/strict')
const { beforeEach, test } = require('node:test')
const { setImmediate } = require('node:timers/promises')

const { cancel, emit, Inbox, reset } = require('toa-outbox/sql')
const { createRandom } = require('../../bench/data')
const { createGenerator } = require('../random-payloads')
const { connect, dialect, pool, query, transaction } = require('./drivers')

const NO_TRANSACTION = /TypeError: .*must be a connection in a transaction/
const isSqlite = dialect === 'sqlite'
const event = { name: 'placed' }

/** Returns a custom adapter, whose writes are always checked by a statement. */
function checked(db) {
  if (isSqlite) {
    const execute = (sql, values) => db.prepare(sql).run(values).changes
    return { dialect, isSync: true, execute, query: (sql, values) => db.prepare(sql).all(values) }
  }

  const execute = async (sql, values) => (await db.query(sql, values)).rowCount
  return { dialect, execute, query: async (sql, values) => (await db.query(sql, values)).rows }
}

async function assertNothingWritten() {
  assert.deepEqual(await query('SELECT event_id FROM outbox'), [])
}

beforeEach(() => reset(pool))

test('random calls have the same results and rows as checked ones', async () => {
  const inbox = await Inbox.open(pool)

  async function play(adapt) {
    const { integer, pick } = createRandom(3)
    const generate = createGenerator(4)
    const text = () => `${pick(['', '007', "'?$1", 'é🍵'])}${integer(20)}`
    const content = () =>
      pick([{}, { payload: generate().value }, { payload: NaN }, { payload: Buffer.alloc(integer(3)), contentType: 'a/b' }])
    const notBefore = () => pick([undefined, new Date(1001), new Date(2 ** 43 + integer(1000))])

    const calls = [
      (db) => emit(db, { ...event, ...content(), id: text(), key: pick([undefined, text()]), notBefore: notBefore() }, { integrity: true }),
      (db) => emit(db, { ...event, id: text(), tenant: pick([undefined, 'é']) }),
      (db) => cancel(db, text()),
      (db) => inbox.claim(db, 'billing', { row: text(), label: 'placed' }),
    ]

    await reset(pool)
    const results = await transaction(async (db) => {
      const outcomes = []
      const call = async () => pick(calls)(adapt(db))
      for (let round = 0; round < 400; round++) outcomes.push(await call().catch(String))
      return outcomes
    })

    const columns = 'event_id, name, concat(payload), content_type, payload_bytes, concat(headers), msg_key, seq, not_before, digest'
    return [results, await query(`SELECT ${columns} FROM outbox ORDER BY id`), await query('SELECT message_key FROM inbox ORDER BY 1')]
  }

  assert.deepEqual(await play((db) => db), await play(checked))
})

test('a rollback while the payload is encoded is noticed', async () => {
  const db = await pool.connect()
  await db.query('BEGIN')

  const payload = { toJSON: () => void db.query('ROLLBACK') }
  await assert.rejects(async () => emit(db, { ...event, payload }), NO_TRANSACTION).finally(() => db.release())
  await assertNothingWritten()
})

test('pg: a write takes one statement, or two behind another', { skip: isSqlite }, async (t) => {
  const db = await connect(t)
  await db.query('BEGIN')

  const { mock } = t.mock.method(db, 'query')
  await emit(db, event)
  assert.equal(mock.callCount(), 1)

  const pending = db.query('SELECT 1')
  mock.resetCalls()
  await Promise.all([pending, emit(db, event)])
  assert.equal(mock.callCount(), 2)
})

test('pg: a write behind a rollback that a wrapper delays is refused', { skip: isSqlite }, async (t) => {
  const db = await connect(t)
  await db.query('BEGIN')

  const send = db.query.bind(db)
  db.query = (...args) => setImmediate().then(() => send(...args))
  await Promise.all([db.query('ROLLBACK'), assert.rejects(emit(db, event), NO_TRANSACTION)])

  await db.query('SELECT 1')
  await assertNothingWritten()
})

for (const pipeline of [false, true]) {
  const mode = pipeline ? ' in pipeline mode' : ''

  test(`pg: a write is refused in a callback that runs before a queued rollback${mode}`, { skip: isSqlite }, async (t) => {
    const db = await connect(t, { pipeline })
    await db.query('BEGIN')

    const emitting = new Promise((resolve) => db.query('SELECT 1', () => resolve(emit(db, event))))
    await Promise.all([db.query('ROLLBACK'), assert.rejects(emitting, NO_TRANSACTION)])
    await assertNothingWritten()
  })
}

test('better-sqlite3: a statement is compiled once, and survives DDL', { skip: !isSqlite }, async (t) => {
  const table = 'idle_inbox'
  const claim = (inbox) => pool.transaction(() => inbox.claim(pool, 'billing', { row: 'a', label: 'placed' }))()
  t.after(() => query(`DROP TABLE IF EXISTS ${table}`))

  const inbox = await Inbox.open(pool, { table })
  const { mock } = t.mock.method(pool, 'prepare')
  assert.deepEqual([claim(inbox), claim(inbox), mock.callCount()], [true, false, 1])

  await query(`DROP TABLE ${table}`)
  assert.throws(() => claim(inbox), /no such table/)
  assert.equal(claim(await Inbox.open(pool, { table })), true)
})
