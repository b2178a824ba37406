'use strict'

const assert = require('node:assert/strict')
const { before, beforeEach, test } = require('node:test')
const { Decimal } = require('@prisma/client/runtime/client')

const { cancel, emit, emitted, Inbox, reset } = require('toa-outbox/sql')
const { isMysql, pool, query } = require('./drivers')
const { prisma } = require('./libraries')

const message = { row: 'r/1', label: 'placed' }

function open(t, options) {
  const { root, close } = prisma(options)
  t.after(close)
  return root
}

before(() => query('CREATE TABLE IF NOT EXISTS js_orders (id integer PRIMARY KEY)'))
beforeEach(() => reset(pool).then(() => query('DELETE FROM js_orders')))

test('Decimal and BigInt values become exact strings', async (t) => {
  const db = open(t).$extends({})
  const payload = { id: 2n ** 63n - 1n, total: new Decimal('12345678901234567890.05') }
  const events = await emitted(db, () => db.$transaction((tx) => emit(tx, { name: 'placed', payload, key: payload.id })))
  assert.deepEqual(events, [{ name: 'placed', payload: { id: '9223372036854775807', total: '12345678901234567890.05' }, key: '9223372036854775807' }])
})

test('a statement that is expected to fail does not skip queries of the same tick', async (t) => {
  const db = open(t)
  const inbox = await Inbox.open(db)
  const claims = await db.$transaction(async (tx) => {
    const claim = () => inbox.claim(tx, 'billing', message)
    const first = await claim()
    const [second] = await Promise.all([claim(), tx.$executeRaw`INSERT INTO js_orders VALUES (1)`, tx.order.create({ data: { id: 2 } })])
    return [first, second]
  })
  assert.deepEqual([claims, await db.order.count()], [[true, false], 2])
})

test('the binary protocol', { skip: !isMysql }, async (t) => {
  const db = open(t, { useTextProtocol: false })
  const inbox = await Inbox.open(db, {table: 'pp'})
  for (const end of [false, true]) await db.$transaction(async (tx) => {
    if (end) await tx.$executeRawUnsafe('ROLLBACK')
    for (const w of [() => emit(tx, { name: 'a' }), () => emit(tx, { name: 'a', id: 'x'+end, notBefore: new Date(9e12) }), () => cancel(tx, 'x'+end), () => inbox.claim(tx, 'b'+end, message)]) console.log(await w().catch(String))
  })
  console.log(await query('SELECT event_id FROM outbox'), await query('SELECT * FROM pp'))
})
