'use strict'

// Calls that outlive their transaction, as when another branch of a `Promise.all` rejects.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { setImmediate } = require('node:timers/promises')
const mongodb6 = require('mongodb')
const mongodb7 = require('mongodb7')
const { Mongoose } = require('mongoose')

const { Inbox, Outbox } = require('toa-outbox')
const { database, databaseUri } = require('./support')

const uri = databaseUri(database())

const fromDriver = (driver) => async (t) => {
  const client = new driver.MongoClient(uri)
  t.after(() => client.close())
  return { client, source: client.db(), MongoError: driver.MongoError }
}

async function fromMongoose(t) {
  const { connection, mongo } = await new Mongoose().connect(uri)
  t.after(() => connection.close())
  return { client: connection.getClient(), source: connection, MongoError: mongo.MongoError }
}

for (const [driver, connect] of Object.entries({ mongodb6: fromDriver(mongodb6), mongodb7: fromDriver(mongodb7), mongoose: fromMongoose })) {
  test(`${driver}: an abort stops the calls in progress`, async (t) => {
    const { client, source } = await connect(t)
    const outbox = await Outbox.open(source, driver, { ordered: true })
    const session = client.startSession()
    await session.withTransaction(() => outbox.emit(session, { name: 'due', id: 'a', notBefore: new Date(Date.now() + 1e6) }))

    const calls = [
      () => outbox.emit(session, { name: 'placed' }),
      () => outbox.emit(session, { name: 'placed', id: 'b', key: 'k' }),
      () => outbox.cancel(session, 'a'),
    ]
    for (const call of calls) {
      for (const isRetried of [false, true]) {
        for (let turns = 0; turns < 4; turns++) {
          session.startTransaction()
          const settled = Promise.allSettled([call()])
          for (let turn = 0; turn < turns; turn++) await setImmediate()
          await session.abortTransaction()
          if (isRetried) session.startTransaction()
          await settled
          if (isRetried) await Promise.allSettled([session.commitTransaction()])
        }
      }
    }
    assert.deepEqual(await outbox.rows.distinct('_id'), ['a'])
    assert.deepEqual(await client.db().collection(`${driver}_outbox_keys`).distinct('_id'), [])

    session.startTransaction()
    await Promise.all([assert.rejects(calls[0](), /TypeError: .*transaction has ended/), session.abortTransaction()])
  })

  test(`${driver}: a handler cannot emit into its own retry`, async (t) => {
    const { source, MongoError } = await connect(t)
    const [inbox, outbox] = await Promise.all([Inbox.open(source), Outbox.open(source, `${driver}_retried`)])
    let emitLate
    await inbox.once(driver, { row: 'r', label: 'placed' }, async (session) => {
      if (!emitLate) {
        emitLate = () => outbox.emit(session, { name: 'placed', id: 'first' })
        const conflict = new MongoError('conflict')
        conflict.addErrorLabel('TransientTransactionError')
        throw conflict
      }
      await assert.rejects(emitLate(), /transaction has ended/)
      await outbox.emit(session, { name: 'placed', id: 'second' })
    })
    assert.deepEqual(await outbox.rows.distinct('_id'), ['second'])
  })
}
