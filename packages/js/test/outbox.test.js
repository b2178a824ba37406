'use strict'

const assert = require('node:assert/strict')
const { beforeEach, test } = require('node:test')
const { context, propagation, trace } = require('@opentelemetry/api')
const { AsyncLocalStorageContextManager } = require('@opentelemetry/context-async-hooks')
const { CompositePropagator, W3CBaggagePropagator, W3CTraceContextPropagator } = require('@opentelemetry/core')
const { Decimal128, Double, Long, ObjectId } = require('mongodb')

const { emitted, IdTaken, Outbox, reset } = require('toa-outbox')
const idCases = require('../../contract/ids.json')
const { database, transaction } = require('./support')

const db = database()
const rows = db.collection('orders_outbox')
let outbox

beforeEach(async () => {
  outbox = await Outbox.open(db, 'orders')
  await rows.deleteMany({})
})

const emit = (event) => transaction(db, (session) => outbox.emit(session, event))

test('concurrent opens of a new outbox succeed', async () => {
  await Promise.all(Array.from({ length: 20 }, () => Outbox.open(db, 'cups', { outbox: 'cup_events' })))
  assert.equal((await db.listCollections({ name: 'cup_events' }).toArray()).length, 1)
})

test('bytes of any type are one binary payload', async () => {
  const event = { name: 'placed', payload: Buffer.of(0, 255), contentType: 'a/b', id: 'a' }
  const events = await emitted(outbox, async () => {
    for (const payload of [Uint8Array.of(0, 255).buffer, Uint8Array.of(1, 0, 255, 2).subarray(1, 3), event.payload]) await emit({ ...event, payload })
  })
  assert.deepEqual(events, [event])
  for (const change of [{ payload: Buffer.of(0) }, { contentType: 'a/c' }, { payload: [0, 255], contentType: undefined }]) await assert.rejects(emit({ ...event, ...change }), IdTaken)
  for (const payload of [new ArrayBuffer(1), Buffer.of(1)]) await assert.rejects(emit({ name: 'placed', payload }), /needs a contentType/)
  await assert.rejects(emit({ before: null, after: {}, contentType: 'a/b' }), /contentType cannot be combined/)
})

test('the tenant is part of an idempotent event', async () => {
  for (const event of [{ name: 'placed' }, { before: null, after: { _id: 1 } }]) {
    for (const { first, second, taken } of idCases) {
      const id = await emit({ ...event, ...first, id: new ObjectId() })
      const stored = await rows.find().toArray()

      const repeat = emit({ ...event, ...second, id })
      await (taken ? assert.rejects(repeat, IdTaken, JSON.stringify({ first, second })) : repeat)
      assert.deepEqual(await rows.find().toArray(), stored)
    }
  }
})

test('open rejects a collection name that is not a string', async () => {
  for (const other of [db.collection('orders'), undefined]) {
    await assert.rejects(Outbox.open(db, other), /TypeError.*collection name/)
  }
  assert.deepEqual(await db.listCollections({ name: /object|undefined/ }).toArray(), [])
})

test('open rejects an unknown option', async () => {
  await assert.rejects(Outbox.open(db, 'orders', { order: 'key' }), /TypeError.*no option order/)
})

test('emit preserves BSON types', async () => {
  const payload = {
    id: new ObjectId(),
    at: new Date(),
    integer: 7,
    fraction: 7.5,
    double: new Double(7),
    long: Long.fromString('9007199254740993'),
    price: Decimal128.fromString('12.50'),
    bytes: Buffer.from('tea'),
  }
  await emit({ name: 'placed', payload })
  const types = { id: 'objectId', at: 'date', integer: 'int', fraction: 'double', double: 'double', long: 'long', price: 'decimal' }
  const expected = Object.entries(types).map(([field, type]) => ({ [`event.payload.${field}`]: { $type: type } }))
  assert.equal(await rows.countDocuments({ $and: [...expected, { 'event.payload.long': payload.long }] }), 1)
})

test('a change keeps the NaN of a stored document', async () => {
  const after = { _id: 1, rate: NaN }
  const [{ payload }] = await emitted(outbox, () => emit({ before: null, after }))
  assert.deepEqual(payload, after)
})

test('a command listener can pass every command to JSON.stringify', async (t) => {
  const commands = []
  const log = ({ command }) => commands.push(JSON.stringify(command))
  db.client.on('commandStarted', log)
  t.after(() => db.client.off('commandStarted', log))

  const ordered = await Outbox.open(db, 'logged', { ordered: true })
  const event = { name: 'placed', payload: { id: 7n }, key: 7n, id: 'a' }
  await transaction(db, async (session) => {
    for (const each of [event, event, { name: 'due', notBefore: new Date() }]) await ordered.emit(session, each)
  })
  assert.ok(commands.some((command) => command.includes('"pending"')))
  const longs = Object.fromEntries(['pending', 'seq', 'event.key'].map((field) => [field, { $type: 'long' }]))
  assert.equal(await ordered.rows.countDocuments(longs), 1)
})

test('ids increase within a millisecond', async () => {
  const ids = await transaction(db, async (session) => {
    const ids = []
    for (let count = 0; count < 200; count++) ids.push(String(await outbox.emit(session, { name: 'placed' })))
    return ids
  })
  assert.deepEqual(ids, [...new Set(ids)].sort())
})

test('emit requires a transaction', async () => {
  await db.client.withSession(async (session) => {
    for (const other of [session, undefined, null, db]) {
      await assert.rejects(outbox.emit(other, { name: 'placed' }), /must be a session in a transaction.*withTransaction/)
    }
  })
  await assert.rejects(outbox.emit({ name: 'placed' }), /Cannot emit event/)
  assert.equal(await rows.countDocuments(), 0)
})

test('emit rejects invalid events', async () => {
  const order = { _id: new ObjectId() }
  const circular = {}
  circular.self = circular
  for (const [event, reason] of [
    [{ after: order }, /before must be.*missing/], // an update must not be mistaken for an insert
    [{ before: order, after: null }, /_deleted/],
    [{ before: null, after: order._id }, /after must be.*ObjectId/],
    [{ before: null, after: [order] }, /after must be/],
    [{ before: null, after: order, key: 1 }, /call emit twice/],
    [{ name: 'placed', data: order }, /unknown field data/],
    [{ name: 'placed', headers: new Map() }, /headers must be.*Map/],
    [{ name: 'x'.repeat(129) }, /128 characters/],
    [undefined, /name must be/],
    [{ name: 'placed', payload: Promise.resolve(order) }, /payload cannot.*promise.*Await/],
    [{ name: 'placed', payload: { items: [new Map([['tea', { then() {} }]])] } }, /payload.items.0.tea cannot.*promise/],
    [{ name: 'placed', key: Promise.resolve(1) }, /key cannot.*promise/],
    [{ name: 'placed', headers: { tenant: Promise.resolve('t1') } }, /headers.tenant cannot.*promise/],
    [{ before: null, after: { total: Promise.resolve(1) } }, /after.total cannot.*promise/],
    [{ name: 'placed', payload: { tags: new Set(['tea']) } }, /payload.tags cannot.*Set.*array/],
    [{ name: 'placed', payload: () => order }, /payload is a function/],
    [{ name: 'placed', payload: circular }, /payload.self cannot.*circular/],
    [{ name: 'placed', id: 7 }, /id must be/],
    [{ name: 'placed', id: 'é'.repeat(128) }, /id must be/],
    [{ name: 'placed', notBefore: Date.now() }, /notBefore must be/],
    [{ name: 'placed', notBefore: new Date('soon') }, /notBefore must be/],
  ]) {
    await assert.rejects(emit(event), (error) => error instanceof TypeError && reason.test(error.message))
  }
})

test('a rolled back transaction leaves no event', async () => {
  const committed = await emitted(outbox, async () => {
    const failed = transaction(db, async (session) => {
      await outbox.emit(session, { name: 'placed' })
      throw new Error('out of tea')
    })
    await assert.rejects(failed, /out of tea/)
  })
  assert.deepEqual(committed, [])
  assert.equal(await rows.countDocuments(), 0)
})

test('a retried transaction leaves one event', async () => {
  const counter = db.collection('counter')
  await counter.insertOne({ _id: 'orders', count: 0 })
  let attempts = 0

  const committed = await emitted(outbox, () =>
    transaction(db, async (session) => {
      attempts++
      await outbox.emit(session, { name: 'placed', payload: attempts })
      // A write outside the transaction causes a write conflict, which forces a retry.
      if (attempts === 1) await counter.updateOne({ _id: 'orders' }, { $inc: { count: 1 } })
      await counter.updateOne({ _id: 'orders' }, { $inc: { count: 1 } }, { session })
    })
  )
  assert.equal(attempts, 2)
  assert.deepEqual(committed, [{ name: 'placed', payload: 2 }])
  assert.equal(await rows.countDocuments(), 1)
})

test('emitted returns names, payloads, and keys and ids as strings, in order', async () => {
  await emit({ name: 'earlier' })
  const order = { _id: new ObjectId(), total: 12.5, at: new Date() }
  const paid = { ...order, _deleted: false }
  const deleted = { ...order, _deleted: new Date() }
  const key = String(order._id)
  const headers = { tenant: 't1' }
  const cases = [
    [{ name: 'placed', payload: order, key: order._id, headers }, { name: 'placed', payload: order, key, headers }],
    [{ before: null, after: order }, { name: 'created', payload: order, key, before: null }],
    [{ before: order, after: paid, headers }, { name: 'updated', payload: paid, key, before: order, headers }],
    [{ before: paid, after: deleted }, { name: 'deleted', payload: deleted, key, before: paid }],
    [{ name: 'reminded', id: order._id, notBefore: order.at }, { name: 'reminded', id: key, notBefore: order.at }],
    [{ name: 'counted', key: 0, id: 'count' }, { name: 'counted', key: '0', id: 'count' }],
    [{ name: 'moved', key: { shelf: 1 } }, { name: 'moved', key: '{"shelf":1}' }],
    [{ name: 'closed' }, { name: 'closed' }],
  ]
  const committed = await emitted(outbox, async () => {
    for (const [event] of cases) await emit(event)
  })
  assert.deepEqual(committed, cases.map(([, expected]) => expected))
})

test('the test helpers reject a database in place of the outbox', async () => {
  await assert.rejects(emitted(db, () => {}), /TypeError.*expects an Outbox/)
  await assert.rejects(reset(db), /TypeError.*expects an Outbox or an Inbox/)
})

test('emit propagates the active trace context', async (t) => {
  context.setGlobalContextManager(new AsyncLocalStorageContextManager().enable())
  const propagators = [new W3CTraceContextPropagator(), new W3CBaggagePropagator()]
  propagation.setGlobalPropagator(new CompositePropagator({ propagators }))
  t.after(() => (context.disable(), propagation.disable()))

  const traceId = '0af7651916cd43dd8448eb211c80319c'
  const traceState = { serialize: () => 'shop=7' }
  const span = { traceId, spanId: 'b7ad6b7169203331', traceFlags: 1, traceState }
  const baggage = propagation.createBaggage({ user: { value: 'ann' } })
  const active = propagation.setBaggage(trace.setSpanContext(context.active(), span), baggage)
  const traceparent = `00-${traceId}-b7ad6b7169203331-01`
  const other = `00-${traceId}-00f067aa0ba902b7-01`

  const committed = await emitted(outbox, () =>
    context.with(active, async () => {
      await emit({ name: 'placed', headers: { tenant: 't1' } })
      await emit({ name: 'placed', headers: { traceparent: other } })
    })
  )
  assert.deepEqual(committed, [
    { name: 'placed', headers: { traceparent, tracestate: 'shop=7', baggage: 'user=ann', tenant: 't1' } },
    { name: 'placed', headers: { traceparent: other, baggage: 'user=ann' } },
  ])
})
