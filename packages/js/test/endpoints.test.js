'use strict'

// `Endpoints` and the tenant of an event, on MongoDB.

const assert = require('node:assert/strict')
const { before, beforeEach, test } = require('node:test')
const { inspect } = require('node:util')
const { ObjectId, UUID } = require('mongodb')

const { emitted, Endpoints, IdTaken, newSecret, Outbox } = require('toa-outbox')
const { endpoint, invalid, valid } = require('../../contract/endpoints.json')
const { database, transaction } = require('./support')

const TOO_LARGE = [
  ['id', 'é'.repeat(128)],
  ['url', 'https://a.example/'.padEnd(2049, 'a')],
  ['events', Array(101).fill('*')],
  ['events', '*'.padEnd(256, 'a')],
]

const db = database()
const records = db.collection('webhook_endpoints')
const stored = () => records.find().toArray()
const save = (fields) => transaction(db, (session) => endpoints.save(session, { ...endpoint, ...fields }))
const emit = (event) => transaction(db, (session) => outbox.emit(session, event))
let endpoints, outbox

before(async () => {
  endpoints = await Endpoints.open(db)
  outbox = await Outbox.open(db, 'orders')
})
beforeEach(() => records.deleteMany())

test('a new secret has 32 random bytes', () => {
  assert.match(newSecret(), /^whsec_[A-Za-z0-9+/]{43}=$/)
  assert.notEqual(newSecret(), newSecret())
})

test('a record has the documented format', async () => {
  for (const { input, stored: normalized } of valid) {
    await records.deleteMany()
    await save(input)

    const expected = { events: ['*'], enabled: true, ...endpoint, ...input, ...normalized }
    const [{ _id: id, revision, ...fields }] = await stored()
    assert.equal(typeof revision, 'string')
    assert.deepEqual({ id, ...fields }, expected)
    assert.deepEqual({ ...(await endpoints.get(null, { ...endpoint, ...input })) }, expected)
  }
})

test('an invalid field is refused without quoting it', async () => {
  const cases = Object.entries(invalid).flatMap(([field, values]) => values.map((value) => [field, value]))
  for (const [field, value] of [...cases, ...TOO_LARGE]) {
    const isRefusal = (error) => error.message.includes(`${field} must`) && !/hunter2|aHVudGVy/.test(inspect(error))
    await assert.rejects(save({ [field]: value }), isRefusal, `${field}: ${inspect(value)}`)
  }
  await assert.rejects(save({ event: '*.placed' }), /unknown field event/)
  assert.deepEqual(await stored(), [])
})

test('an endpoint hides its secrets and URL from inspect, and can be saved again', async () => {
  await save()
  await records.updateOne({}, { $set: { note: 'mine' } })
  const [first] = await stored()

  const [found] = await endpoints.list(null, { tenant: 'acme' })
  assert.match(inspect(found), /ep_1/)
  assert.doesNotMatch(inspect([found]), /whsec_|hunter2/)

  await transaction(db, (session) => endpoints.save(session, { ...found, enabled: false }))
  const [second] = await stored()
  assert.notEqual(second.revision, first.revision)
  assert.deepEqual(second, { ...first, enabled: false, revision: second.revision })
})

test("a tenant cannot reach another's endpoint", async () => {
  await save()
  const original = await stored()

  await transaction(db, async (session) => {
    const foreign = { ...endpoint, tenant: 'Acme' }
    await assert.rejects(endpoints.save(session, foreign), IdTaken)
    assert.equal(await endpoints.delete(session, foreign), false)
    assert.equal(await endpoints.get(session, foreign), null)
    assert.deepEqual(await endpoints.list(session, foreign), [])
    for (const tenant of [undefined, { $ne: '' }]) await assert.rejects(endpoints.delete(session, { id: 'ep_1', tenant }), /tenant must/)
  })

  assert.deepEqual(await stored(), original)
  assert.equal(await transaction(db, (session) => endpoints.delete(session, endpoint)), true)
  assert.deepEqual(await stored(), [])
})

test('writes need a transaction, and roll back with it', async () => {
  await save()

  const work = async (session) => {
    await endpoints.save(session, { ...endpoint, id: 'ep_0' })
    const found = await endpoints.list(session, { tenant: 'acme' })
    assert.deepEqual(found.map(({ id }) => id), ['ep_0', 'ep_1'])
    await endpoints.delete(session, endpoint)
    throw new RangeError('the application failed')
  }
  await assert.rejects(transaction(db, work), RangeError)
  await assert.rejects(endpoints.save(null, endpoint), /Cannot save endpoint/)
  await assert.rejects(endpoints.delete(null, endpoint), /Cannot delete endpoint/)
  assert.deepEqual(await records.distinct('_id'), ['ep_1'])
})

test('a tenant becomes a header', async () => {
  for (const tenant of ['é'.repeat(31), 7, 7n, new UUID(), new ObjectId()]) {
    const text = String(tenant)
    await outbox.rows.deleteMany()
    const events = await emitted(outbox, () => emit({ name: 'placed', tenant, headers: { a: 1, 'Toa-Tenant': text } }))
    await emit({ before: null, after: { _id: 1 }, tenant })

    const rows = await outbox.rows.find().sort('_id').toArray()
    assert.deepEqual(rows.map(({ headers }) => headers), [{ a: 1, 'toa-tenant': text }, { 'toa-tenant': text }])
    assert.deepEqual(events, [{ name: 'placed', tenant: text, headers: { a: 1 } }])
  }
})

test('an invalid or conflicting tenant is refused', async () => {
  for (const tenant of invalid.tenant) await assert.rejects(emit({ name: 'placed', tenant }), /tenant must/)
  await assert.rejects(emit({ name: 'placed', tenant: 'acme', headers: { 'TOA-Tenant': 'globex' } }), /toa-tenant/)
})
