'use strict'

// Runs the cross-language contract cases. See ../../contract/README.md.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { readFileSync } = require('node:fs')
const { join } = require('node:path')
const { test } = require('node:test')
const { BSON, Long, UUID } = require('mongodb')

const { Inbox, InvalidSignature, Outbox, verify } = require('toa-outbox')
const { database, skipWithoutBinary, spawnOptions, transaction } = require('./support')

const file = join(__dirname, '../../contract/cases.json')
const contract = BSON.EJSON.parse(readFileSync(file, 'utf8'))
const db = database()

test('emit', async (t) => {
  // `init` installs the schema validator, so MongoDB rejects malformed rows.
  if (!skipWithoutBinary) execFileSync('toa-outbox', ['init', 'orders_outbox'], spawnOptions(db))
  const outbox = await Outbox.open(db, 'orders')
  const rows = db.collection('orders_outbox')
  let last = ''

  for (const { case: name, input, event, headers, error: expectedError } of [...contract.emit, ...contract.binary]) {
    await t.test(name, async () => {
      const count = await rows.countDocuments()
      const emitting = transaction(db, (session) => outbox.emit(session, input))
      if (expectedError) {
        await assert.rejects(emitting, (error) => error.message.includes(expectedError))
        assert.equal(await rows.countDocuments(), count)
        return
      }
      const row = await rows.findOne({ _id: await emitting }, { promoteValues: false })
      assert.deepEqual(toBsonHex({ event: row.event, headers: row.headers }), toBsonHex({ event, headers }))
      assertRow(row)
      assert.ok(row._id.toHexString() > last, 'ids must increase')
      last = row._id.toHexString()
    })
  }
})

/** Checks the rules in the contract's `row` section. */
function assertRow({ _id, lane, published, pending, event, headers, ...rest }) {
  assert.ok(_id instanceof UUID && _id.sub_type === 4, 'id must be binary subtype 4')
  assert.match(_id.toHexString(), /^.{14}7.{4}[89ab]/, 'id must be a UUIDv7')
  assert.equal(lane._bsontype, 'Int32')
  assert.ok(lane >= 0 && lane <= 127)
  assert.equal(published, contract.row.published)
  assert.ok(pending instanceof Long)
  assert.ok(Math.abs(Date.now() - pending) < 10_000)
  assert.deepEqual(rest, {})
}

/** Serializes a document, so that comparisons distinguish BSON types. */
function toBsonHex(document) {
  return BSON.serialize(document, { ignoreUndefined: true }).toString('hex')
}

test('once', async (t) => {
  const inbox = await Inbox.open(db)
  const effects = db.collection('effects')

  for (const { case: name, consumer, message, processed, error: expectedError } of contract.once) {
    await t.test(name, async () => {
      const count = await effects.countDocuments()
      const result = inbox.once(consumer, message, (session) => effects.insertOne({}, { session }))
      if (expectedError) await assert.rejects(result, (error) => error.message.includes(expectedError))
      else assert.equal(await result, processed)
      assert.equal((await effects.countDocuments()) - count, processed ? 1 : 0)
    })
  }

  await t.test('inbox record', async () => {
    const { collection, _id, retention_days: days } = contract.record
    const record = await db.collection(collection).findOne({ _id })
    assert.deepEqual(Object.keys(record), ['_id', 'at'])
    assert.ok(record.at instanceof Date && Date.now() - record.at < 10_000)
    const indexes = await db.collection(collection).indexes()
    assert.equal(indexes.find(({ key }) => key.at).expireAfterSeconds, days * 86400)
  })
})

test('webhook', async (t) => {
  for (const { case: name, headers, body, secret, now, valid } of contract.webhook) {
    await t.test(name, (t) => {
      t.mock.method(Date, 'now', () => now * 1000)
      const check = () => verify(headers, body, secret)
      if (valid) check()
      else assert.throws(check, InvalidSignature)
    })
  }
})
