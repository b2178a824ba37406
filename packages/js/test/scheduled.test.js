'use strict'

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { Decimal128, ObjectId, UUID } = require('mongodb')

const { IdTaken, Outbox } = require('toa-outbox')
const { authDatabase, database, skipWithoutAuth, transaction } = require('./support')

const db = database()
const emit = (outbox, event) => transaction(db, (session) => outbox.emit(session, event))
const inSeconds = (seconds) => new Date(Date.now() + seconds * 1000)

test('an id makes emit idempotent', async () => {
  const outbox = await Outbox.open(db, 'ids')
  const payload = { order: new ObjectId(), at: new Date(), price: new Decimal128('1.5'), tags: { $a: 1n, 'b.c': undefined } }
  const reordered = Object.fromEntries(Object.entries(payload).reverse())
  const changes = [{ order: new ObjectId() }, { at: new Date(0) }, { price: new Decimal128('2') }, { tags: {} }]

  for (const id of ['a', new UUID(), new ObjectId()]) {
    assert.equal(await emit(outbox, { name: 'placed', payload, id }), id)
    await transaction(db, async (session) => {
      for (const change of changes) {
        await assert.rejects(outbox.emit(session, { name: 'placed', payload: { ...payload, ...change }, id }), IdTaken)
      }
      const same = { name: 'placed', payload: reordered, id, headers: { tenant: 't1' }, notBefore: inSeconds(60) }
      assert.equal(await outbox.emit(session, same), id)
    })
  }
  assert.equal(await outbox.rows.countDocuments({ headers: null, notBefore: null }), 3)

  await outbox.rows.insertOne({ _id: 'sparse', event: { name: 'placed' } })
  assert.equal(await emit(outbox, { name: 'placed', id: 'sparse' }), 'sparse')
})

test('pending is the later of now and notBefore', async () => {
  const outbox = await Outbox.open(db, 'reminders')
  const [start, future] = [Date.now(), inSeconds(3600)]
  for (const [notBefore, pending] of [[future, { $eq: future.getTime() }], [new Date(0), { $gte: start }]]) {
    const _id = await emit(outbox, { name: 'reminded', notBefore })
    assert.equal(await outbox.rows.countDocuments({ _id, notBefore, pending: { ...pending, $type: 'long' } }), 1)
  }
})

test('cancel deletes only events that are not yet due', async () => {
  const outbox = await Outbox.open(db, 'cancelled')
  const cancel = (id) => transaction(db, (session) => outbox.cancel(session, id))
  for (const [notBefore, result, remaining] of [
    [inSeconds(3600), 'cancelled', 0],
    [inSeconds(-60), 'may-be-delivered', 1],
    [undefined, 'may-be-delivered', 1],
  ]) {
    const _id = await emit(outbox, { name: 'reminded', notBefore })
    assert.equal(await cancel(_id), result)
    assert.equal(await outbox.rows.countDocuments({ _id }), remaining)
  }
  assert.equal(await cancel('unknown'), 'may-be-delivered')
  await assert.rejects(cancel({ $ne: null }), /TypeError.*id must be/)
  await assert.rejects(outbox.cancel(undefined, 'a'), /Cannot cancel.*in a transaction/)

  await transaction(db, async (session) => {
    await outbox.emit(session, { name: 'reminded', id: 'a', notBefore: inSeconds(3600) })
    await outbox.cancel(session, 'a')
    await outbox.emit(session, { name: 'expired', id: 'a' })
  })
})

test('cancel assumes the default transaction limit if it cannot read it', { skip: skipWithoutAuth }, async (t) => {
  await authDatabase(t).command({ createUser: 'scheduler', pwd: 'hunter2', roles: ['readWrite'] })
  const service = authDatabase(t, 'scheduler')
  const outbox = await Outbox.open(service, 'reminders')
  for (const [seconds, result] of [[85, 'may-be-delivered'], [150, 'cancelled']]) {
    await transaction(service, async (session) => {
      const id = await outbox.emit(session, { name: 'reminded', notBefore: inSeconds(seconds) })
      assert.equal(await outbox.cancel(session, id), result)
    })
  }
  assert.equal(await outbox.rows.countDocuments(), 0)
})
