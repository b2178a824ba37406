'use strict'

// Locking, isolation, character sets and session state on PostgreSQL and MySQL.

const assert = require('node:assert/strict')
const { createHash, randomUUID } = require('node:crypto')
const { readFileSync } = require('node:fs')
const { beforeEach, test } = require('node:test')
const { inspect } = require('node:util')
const { propagation } = require('@opentelemetry/api')

const { cancel, emit, IdTaken, Inbox, MissingId } = require('toa-outbox/sql')
const { connect, isMysql, pool, query, transaction, url } = require('./drivers')

const message = { row: 'r/1', label: 'placed', component: 'shop.orders' }
const committed = async (column = 'event_id') => (await query(`SELECT concat(${column}) FROM outbox ORDER BY id`)).flat()
const nested = (depth) => JSON.parse(`${'['.repeat(depth)}1${']'.repeat(depth)}`)
const inSeconds = (seconds) => new Date(Date.now() + seconds * 1000)
const startWrites = (db) => [emit(db, { name: 'placed' }), emit(db, { name: 'placed', id: 'b' }), cancel(db, 'a'), inbox.claim(db, 'billing', message)]
const scheduleEvent = () => transaction((db) => emit(db, { name: 'due', id: 'a', notBefore: inSeconds(1000) }))
const isMariadb = async () => /MariaDB/.test(await query('SELECT version()'))
const LEVELS = ['READ COMMITTED', 'REPEATABLE READ', 'SERIALIZABLE']
let inbox

async function assertRefused(writes, error = /TypeError: .* must be a connection in a transaction/) {
  await Promise.all(writes.map((write) => assert.rejects(write, error)))
  assert.deepEqual(await committed(), ['a'])
  assert.deepEqual(await query('SELECT * FROM inbox'), [])
}

beforeEach(async () => {
  inbox = await Inbox.open(pool)
  for (const table of ['outbox', 'outbox_keys', 'inbox']) await query(`DELETE FROM ${table}`)
})

test('events and claims commit or roll back with the transaction', async () => {
  const work = async (db) => {
    const claims = await Promise.all(['billing', 'billing', 'mail'].map((name) => inbox.claim(db, name, message)))
    assert.deepEqual(claims, [true, false, true])
    return emit(db, { name: 'placed' })
  }
  await transaction(work, 'ROLLBACK')
  const id = await transaction(work)
  assert.match(id, /^\w{8}-\w{4}-7\w{3}-\w{4}-\w{12}$/)
  assert.deepEqual(await committed(), [id])
})

test('a repeated id writes nothing and takes no sequence number', async () => {
  const event = { name: 'placed', payload: { a: 1, b: '🍵' }, key: 7, id: 'a' }
  await transaction(async (db) => {
    await db.query('SELECT * FROM outbox') // takes a snapshot on MySQL
    await transaction((other) => emit(other, event))
    assert.equal(await emit(db, { ...event, payload: { b: '🍵', a: 1 }, key: '7', headers: { h: 1 } }), 'a')
    for (const change of [{ name: 'paid' }, { payload: 1 }, { key: null }]) await assert.rejects(emit(db, { ...event, ...change }), IdTaken)
    await emit(db, { ...event, id: 'A' })
  })
  assert.deepEqual(await committed('event_id, seq'), ['a1', 'A2'])
})

test('binary payloads follow the contract', async () => {
  for (const { input, digest, error } of require('../../../contract/cases.json').binary) {
    const payload = input.payload?.$binary ? Buffer.from(input.payload.$binary.base64, 'base64') : input.payload
    const emitting = transaction((db) => emit(db, { ...input, payload }, { integrity: true }))
    if (error) await assert.rejects(emitting, new RegExp(`TypeError: .*${error}`))
    else assert.deepEqual(await query(`SELECT content_type, payload_bytes, digest FROM outbox WHERE event_id = '${await emitting}'`), [[input.contentType, payload, digest]])
  }
})

test('bytes of any type are one binary payload', async () => {
  const event = { name: 'placed', payload: Buffer.of(0, 255), contentType: 'a/b', id: 'a' }
  const empty = { ...event, payload: Buffer.of(), id: 'b' }
  await transaction(async (db) => {
    for (const payload of [Uint8Array.of(0, 255).buffer, Uint8Array.of(1, 0, 255, 2).subarray(1, 3), event.payload]) await emit(db, { ...event, payload })
    for (const repeated of [empty, empty, { name: 'placed', id: 'c' }]) await emit(db, repeated)
    for (const change of [{ payload: Buffer.of(0) }, { contentType: 'a/c' }, { payload: null, contentType: null }, { id: 'c' }]) {
      await assert.rejects(emit(db, { ...event, ...change }), IdTaken)
    }
    await assert.rejects(emit(db, { name: 'placed', payload: event.payload }), /TypeError: .*needs a contentType/)
    for (const large of [{ ...event, payload: Buffer.alloc((16 << 20) + 1) }, { name: 'placed', payload: 'a'.repeat(16 << 20) }]) {
      await assert.rejects(emit(db, large), /TypeError: .*16 MiB/)
    }
  })
  assert.deepEqual(await committed(), ['a', 'b', 'c'])
})

test('pools and idle connections are refused', async () => {
  await transaction(async (db) => {
    await emit(db, { name: 'due', id: 'a', notBefore: inSeconds(1000) })
    await cancel(db, 'unknown') // nothing may remember that there was a transaction
    await db.query('COMMIT')
    for (const source of [pool, db, db.connection, undefined]) {
      const error = /TypeError: The first argument must be a connection/
      await assert.rejects(emit(source, { name: 'placed' }), error)
      await assert.rejects(emit(source, { name: 'placed', id: 'b' }), error)
      await assert.rejects(cancel(source, 'a'), error)
      await assert.rejects(inbox.claim(source, 'billing', message), error)
    }
  })
  assert.deepEqual(await committed(), ['a'])
  assert.deepEqual(await query('SELECT * FROM inbox'), [])
})

test('a rollback does not overtake calls in progress', async () => {
  await scheduleEvent()
  await transaction((db) => Promise.allSettled([...startWrites(db), db.query('ROLLBACK'), db.query('BEGIN')]))
  await transaction((db) => Promise.allSettled([...startWrites(db), db.query('ROLLBACK')]))
  assert.deepEqual(await committed(), ['a'])
  assert.deepEqual(await query('SELECT * FROM inbox'), [])
})

for (const pipeline of isMysql ? [false] : [false, true]) {
  const options = pipeline ? { pipeline } : {}
  const mode = pipeline ? ' in pipeline mode' : ''

  test(`writes behind a queued rollback are refused${mode}`, async (t) => {
    const db = await connect(t, options)
    await scheduleEvent()
    await db.query('BEGIN')
    await emit(db, { name: 'placed' })
    const [read, rollback] = [db.query('SELECT 1'), db.query('ROLLBACK')]
    await read
    await assertRefused(startWrites(db))
    await rollback
  })

  test(`writes between a queued BEGIN and COMMIT succeed${mode}`, async (t) => {
    const db = await connect(t, options)
    await scheduleEvent()
    const [, id, ...results] = await Promise.all([db.query('BEGIN'), ...startWrites(db), db.query('COMMIT')])
    assert.deepEqual(results.slice(0, 3), ['b', 'cancelled', true])
    assert.deepEqual(await committed(), [id, 'b'])
  })
}

test('the transaction check creates no subtransaction id', { skip: isMysql }, async () => {
  await transaction(async (db) => {
    await emit(db, { name: 'placed' })
    assert.equal((await db.query('SELECT 1 FROM outbox WHERE xmin = pg_current_xact_id()::xid')).rowCount, 1)
  })
})

test('emit needs only the INSERT privilege', { skip: isMysql }, async () => {
  const role = `writer_${randomUUID().slice(0, 8)}`
  await transaction(async (db) => {
    await db.query(`CREATE ROLE ${role}; GRANT INSERT ON outbox TO ${role}; SET LOCAL ROLE ${role}`)
    await emit(db, { name: 'placed', key: 7 })
  }, 'ROLLBACK')
})

test('a new inbox keeps the default privileges of all but public roles', { skip: isMysql }, async () => {
  const role = `consumer_${randomUUID().slice(0, 8)}`
  await transaction(async (db) => {
    await db.query(`CREATE ROLE ${role}; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC, ${role}`)
    await Inbox.open(db, { table: 'private_inbox' })
    const query = "SELECT name FROM unnest($1::text[]) name WHERE has_table_privilege(name, 'private_inbox', 'INSERT')"
    assert.deepEqual((await db.query(query, [['public', role]])).rows, [{ name: role }])
  }, 'ROLLBACK')
})

test('writes after a deadlock are refused', { skip: !isMysql }, async (t) => {
  const connections = [await connect(t), await connect(t)]
  await scheduleEvent()
  const lock = (db, key) => emit(db, { name: 'placed', key })
  for (const [key, db] of connections.entries()) await db.query('BEGIN').then(() => lock(db, key))
  const results = await Promise.allSettled(connections.map((db, key) => lock(db, 1 - key)))
  const victim = results.findIndex(({ reason }) => reason?.code === 'ER_LOCK_DEADLOCK')
  await connections[1 - victim].query('ROLLBACK')
  await assertRefused(startWrites(connections[victim]))
})

test('a connection with autocommit off is refused', { skip: !isMysql }, async (t) => {
  const db = await connect(t)
  await scheduleEvent()
  for (const statement of ["SET autocommit = 0, sql_mode = ''", 'BEGIN']) await db.query(statement)
  // The next user's BEGIN commits whatever was written after the rollback.
  const [rollback, writes, begin] = [db.query('ROLLBACK'), startWrites(db), db.query('BEGIN')]
  await Promise.allSettled([rollback, ...writes, begin])
  await assertRefused(writes, /TypeError: .*autocommit/)
  // Nothing would commit the transaction that these began.
  await db.query('ROLLBACK')
  for (const call of [() => Inbox.open(db), () => inbox.prune(db)]) await assert.rejects(call, /TypeError: .*autocommit/)
})

const ENCODINGS = isMysql
  ? ['utf8', 'latin1'].flatMap((charset) => ['DEFAULT', "''"].map((mode) => [{ charset }, `SET sql_mode = ${mode}`]))
  : [[{}, 'SET client_encoding = LATIN1']]

for (const [options, setup] of ENCODINGS) {
  test(`text is unchanged with ${inspect(options)} and ${setup}`, async (t) => {
    const db = await connect(t, options)
    const [text, similar] = ['Привет🙂é', 'Привет🙃é']
    const event = { name: text, payload: text, key: text, headers: { [text]: text }, tenant: text, id: text }
    for (const statement of [setup, 'BEGIN']) await db.query(statement)
    for (let n = 0; n < 2; n++) await emit(db, event, { integrity: true })
    for (const field of ['name', 'payload', 'key', 'tenant']) await assert.rejects(emit(db, { ...event, [field]: similar }), IdTaken)
    await emit(db, { ...event, id: similar, notBefore: inSeconds(1000) })
    assert.equal(await cancel(db, similar), 'cancelled')
    const claims = []
    for (const row of [text, similar, text]) claims.push(await inbox.claim(db, 'billing', { row, label: 'placed' }))
    assert.deepEqual(claims, [true, true, false])
    await db.query('COMMIT')

    const content = [text, text, JSON.stringify({ ...event.headers, 'toa-tenant': text }), `"${text}"`]
    const digest = createHash('sha256').update(content.join('\n')).digest('hex')
    assert.deepEqual(await committed('name, msg_key, headers, payload, digest, event_id'), [[...content, digest, text].join('')])
    assert.deepEqual((await query('SELECT message_key FROM inbox ORDER BY 1')).flat(), [`billing//placed/${text}`, `billing//placed/${similar}`])
  })
}

test('invalid input leaves the transaction usable', async () => {
  const unstorable = ['a\0', '\ud800']
  const invalid = {
    name: ['', 'a b', 'a/b', 'a'.repeat(129), undefined, ...unstorable],
    payload: [[NaN], Infinity, nested(101), { '\0': 1 }, new Set(), Symbol('s'), [Promise.resolve()], new Date(NaN), ...unstorable],
    key: ['', 'é'.repeat(128), 1.5, true, ...unstorable],
    id: ['', 'é'.repeat(128), 1, ...unstorable],
    headers: [[], { a: '\0' }],
    notBefore: [1, new Date(NaN)],
    after: [{}],
  }
  await transaction(async (db) => {
    await emit(db, { name: 'placed', payload: nested((await isMariadb()) ? 31 : 100), id: 'a' })
    for (const [field, values] of Object.entries(invalid)) {
      for (const value of values) await assert.rejects(emit(db, { name: 'placed', [field]: value }), new RegExp(`TypeError: .*\\b${field}`), inspect(value))
    }
    for (const table of ['', 'Outbox', 'a.b.c', 'a;b', 'a'.repeat(41), null]) await assert.rejects(emit(db, { name: 'placed' }, { table }), /table must be/)
    await assert.rejects(emit(db, { name: 'placed' }, { id: 'b' }), /no option id/)
    await assert.rejects(inbox.claim(db, 'billing', {}), MissingId)
    for (const consumer of ['a/b', 'é'.repeat(384), ...unstorable]) await assert.rejects(inbox.claim(db, consumer, message), TypeError)
    await assert.rejects(inbox.prune(db, { keepDays: 0 }), /keepDays/)
  })
  assert.deepEqual(await committed(), ['a'])
})

test('emit stores the payload verbatim and adds the trace context', async (t) => {
  propagation.setGlobalPropagator({ inject: (_, carrier) => (carrier.traceparent = 'parent') })
  t.after(() => propagation.disable())
  const payload = { text: `'"\\ ? $1`, at: new Date() }
  await transaction(async (db) => {
    if (isMysql) await db.query("SET sql_mode = 'NO_BACKSLASH_ESCAPES'")
    await emit(db, { name: 'placed', payload, headers: { tenant: 't1' } })
    if (isMysql) await db.query('SET sql_mode = DEFAULT')
  })
  assert.deepEqual(await committed('headers, payload'), [`{"traceparent":"parent","tenant":"t1"}${JSON.stringify(payload)}`])
})

test('cancel deletes only events that are not due', async () => {
  const times = { later: inSeconds(1000), soon: inSeconds(80), past: new Date(1001), plain: undefined }
  await transaction(async (db) => {
    for (const [id, notBefore] of Object.entries(times)) await emit(db, { name: 'due', id, notBefore })
    assert.equal(await cancel(db, 'plain'), 'may-be-delivered') // sorts just before 'soon'
    for (const id of ['later', 'soon']) assert.equal(await cancel(db, id), 'cancelled')
    for (const id of Object.keys(times)) assert.equal(await cancel(db, id), 'may-be-delivered')
  })
  assert.deepEqual(await committed('event_id, coalesce(not_before, 0)'), ['past1001', 'plain0'])
})

test('emit sees a cancellation after its snapshot', { skip: !isMysql }, async () => {
  const event = { name: 'due', id: 'r', notBefore: inSeconds(1000) }
  await transaction((db) => emit(db, event))
  await transaction(async (db) => {
    await db.query('SELECT * FROM outbox')
    await transaction((other) => cancel(other, 'r'))
    await assert.rejects(emit(db, event), /deleted concurrently/)
  })
})

async function assertInsertsProceedAfter(call) {
  const event = { name: 'placed', key: 'k', id: 'x' }
  await transaction((db) => emit(db, event))
  await transaction(async (db) => {
    await call(db, event)
    await transaction(async (other) => {
      await other.query('SET innodb_lock_wait_timeout = 1')
      await emit(other, { ...event, id: 'a' }).finally(() => other.query('SET innodb_lock_wait_timeout = DEFAULT'))
    })
  })
  assert.deepEqual(await committed('event_id, seq'), ['x1', 'a2'])
}

test('a repeated id does not block other inserts', { skip: !isMysql }, () => assertInsertsProceedAfter(emit))

test('cancelling an unknown id does not block other inserts', { skip: !isMysql }, () => assertInsertsProceedAfter((db) => cancel(db, 'unknown')))

/** Alternates two transactions through `steps`. Neither may wait or abort. */
async function assertBothCommit(t, steps, levels = LEVELS) {
  const [a, b] = [await connect(t), await connect(t)]
  for (const level of levels) {
    // Each round has its own ids: InnoDB locks gaps when an insert reuses a deleted one.
    const prefix = randomUUID()
    const sides = Object.entries({ [`${prefix}-a`]: a, [`${prefix}-b`]: b })
    await transaction(async (db) => {
      for (const [side] of sides) {
        await emit(db, { name: 'placed', key: side, id: `${side}-old` })
        await emit(db, { name: 'due', id: `${side}-later`, notBefore: inSeconds(1000) })
        await inbox.claim(db, `${side}-old`, message)
      }
    })
    // This sets the level for one transaction. MySQL's variables do not show it.
    const setLevel = `SET TRANSACTION ISOLATION LEVEL ${level}`
    const begin = isMysql ? ['SET innodb_lock_wait_timeout = 1', setLevel, 'BEGIN'] : ['BEGIN', setLevel, "SET LOCAL lock_timeout = '1s'"]
    for (const [, db] of sides) for (const statement of begin) await db.query(statement)
    for (const step of [...steps, (db) => db.query('COMMIT')]) for (const [side, db] of sides) await step(db, side, prefix)
  }
}

const emitNew = (db, side, prefix) => emit(db, { name: 'placed', key: side, id: `${prefix}-new-${randomUUID()}` })

async function repeatAndCancel(db, side) {
  const old = { name: 'placed', key: side, id: `${side}-old` }
  await emit(db, old)
  await assert.rejects(emit(db, { ...old, name: 'paid' }), IdTaken)
  await emit(db, { name: 'due', id: `${side}-later`, notBefore: inSeconds(1000) })
  for (const id of [`${side}-a`, old.id]) assert.equal(await cancel(db, id), 'may-be-delivered')
  assert.equal(await cancel(db, `${side}-later`), 'cancelled')
}

async function insertNearby(db, side, prefix) {
  for (const id of ['a-b', 'a-m', 'b-b', 'b-m']) await emit(db, { name: 'placed', id: `${prefix}-${id}-${side}` })
  await emit(db, { name: 'placed', id: `!${Number.MAX_SAFE_INTEGER - Date.now()}-${side}` }) // sorts before all others
}

test('new ids do not conflict', (t) => assertBothCommit(t, [emitNew, emitNew]))

test('claims of different messages do not conflict', (t) => {
  const claim = (consumer, isNew) => async (db, side) => assert.equal(await inbox.claim(db, `${side}-${consumer}`, message), isNew)
  return assertBothCommit(t, [claim('old', false), claim('new', true), claim('other', true)])
})

test('repeats and cancellations do not conflict with new ids', async (t) => {
  // PostgreSQL tracks reads by index page, so there only one side may read what the other writes.
  await assertBothCommit(t, [(db, side, prefix) => (side.endsWith('a') ? repeatAndCancel : insertNearby)(db, side, prefix)])
  await assertBothCommit(t, [repeatAndCancel, insertNearby], isMysql ? LEVELS : LEVELS.slice(0, 2))
})

test('repeatable read with rows changed after the snapshot', { skip: isMysql }, async () => {
  const events = [{ name: 'placed', id: 'sent' }, { name: 'due', id: 'cancelled', notBefore: inSeconds(1000) }]
  const emitAll = async (db) => {
    for (const event of events) await emit(db, event)
  }
  await transaction(emitAll)
  await transaction(async (db) => {
    await db.query('SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1')
    await query("UPDATE outbox SET state = 3, delivery = '{}' WHERE event_id = 'sent'")
    await query("DELETE FROM outbox WHERE event_id = 'cancelled'")
    await emitAll(db)
  })
  assert.deepEqual(await committed(), ['sent', 'cancelled'])
})

test('the index on event_id can have another name', { skip: !isMysql }, async () => {
  await query('ALTER TABLE outbox RENAME INDEX outbox_by_event TO renamed')
  try {
    await transaction(async (db) => {
      await emit(db, { name: 'due', id: 'a', notBefore: inSeconds(1000) })
      assert.deepEqual([await cancel(db, 'a'), await cancel(db, 'a')], ['cancelled', 'may-be-delivered'])
    })
    await assertInsertsProceedAfter(emit)
  } finally {
    await query('ALTER TABLE outbox RENAME INDEX renamed TO outbox_by_event')
  }
})

test('the session is unchanged', async (t) => {
  const db = await connect(t)
  // A pooler hands out the server connection that was released last.
  const statements = isMysql
    ? ["SHOW SESSION STATUS LIKE 'Com_stmt_prepare'", 'SELECT @toa_outbox_found_id IS NULL']
    : ["SELECT name, setting FROM pg_settings WHERE source = 'session' AND setting <> reset_val", 'SELECT name FROM pg_prepared_statements', "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"]
  const read = async (statement) => (isMysql ? (await db.query(statement))[0] : (await db.query(statement)).rows)
  await scheduleEvent()
  const before = await Promise.all(statements.map(read))
  await Inbox.open(db, { table: 'session_inbox' })
  await db.query('BEGIN')
  await Promise.all(startWrites(db))
  await db.query('COMMIT')
  assert.deepEqual(await Promise.all(statements.map(read)), before)
})

test('one of several starting consumers claims a message in a qualified table', async () => {
  const consume = async () => {
    const raced = await Inbox.open(pool, { table: `${isMysql ? url.split('/').pop() : 'public'}.order` })
    return transaction((db) => raced.claim(db, 'billing', message))
  }
  assert.deepEqual((await Promise.all(Array.from({ length: 4 }, consume))).sort(), [false, false, false, true])
})

test('a schema may be named like a tenant', { skip: isMysql }, async (t) => {
  await query('CREATE SCHEMA "42-tenant"')
  t.after(() => query('DROP SCHEMA "42-tenant" CASCADE'))
  await query('CREATE TABLE "42-tenant".outbox (LIKE outbox INCLUDING ALL)')

  await transaction((db) => emit(db, { name: 'placed', id: 'a' }, { table: '42-tenant.outbox' }))
  assert.deepEqual(await query('SELECT event_id FROM "42-tenant".outbox'), [['a']])
})

test('prune deletes only old records', async () => {
  await transaction((db) => inbox.claim(db, 'billing', message))
  await query('UPDATE inbox SET handled_at = handled_at - 2 * 86400000')
  await transaction((db) => inbox.claim(db, 'mail', message))
  assert.equal(await inbox.prune(pool), 0)
  assert.equal(await inbox.prune(pool, { keepDays: 1 }), 1)
  assert.deepEqual(await query('SELECT message_key FROM inbox'), [['mail/shop.orders/placed/r/1']])
})

test('the inbox refuses a foreign table and accepts that of the Rust client', async () => {
  await assert.rejects(Inbox.open(pool, { table: 'outbox' }), /cannot be the inbox/)
  const schema = readFileSync(`${__dirname}/../../../../crates/sql/src/schema/migrations/001/${isMysql ? 'mysql' : 'postgres'}.sql`, 'utf8')
  const names = { schema: '', table: 'rust_inbox', now: 0 }
  await query(schema.match(/section: inbox([^;]+)/)[1].replace(/{(\w+)}/g, (_, name) => names[name]))
  const shared = await Inbox.open(pool, { table: names.table })
  assert.ok(await transaction((db) => shared.claim(db, 'billing', message)))
})

test('creating the inbox does not commit', async () => {
  await transaction(async (db) => {
    await emit(db, { name: 'placed' })
    const opening = Inbox.open(db, { table: 'late' })
    await (isMysql ? assert.rejects(opening, /would commit/) : opening)
  }, 'ROLLBACK')
  assert.deepEqual(await committed(), [])
})
