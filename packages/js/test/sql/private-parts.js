'use strict'

// Versions of Prisma and Knex that lack the private parts that the package reads.

const assert = require('node:assert/strict')
const { beforeEach, test } = require('node:test')

const { peerDependencies } = require('toa-outbox/package.json')
const { emit, Inbox, reset } = require('toa-outbox/sql')
const { pool, query } = require('./drivers')
const { libraries } = require('./libraries')

const SCOPE = Symbol.for('prisma.client.transaction.scope_context')

function open(t, name) {
  const { root, close } = libraries.find((library) => library.name === name).open()
  t.after(close)
  return root
}

/** Returns a check that an error names the library, its version, the part and the supported range. */
function explains(library, part) {
  const { version } = require(`${library}/package.json`)
  return ({ message }) => [`${library} ${version}`, part, peerDependencies[library]].every((text) => message.includes(text))
}

/** Returns a view of a Prisma client whose transactions have their properties replaced with `changes`. */
function changeTransactions(client, changes) {
  const change = (target, values) => new Proxy(target, { get: (_, name) => (name in values ? values[name] : target[name]) })
  const $transaction = (work, options) => client.$transaction((tx) => work(change(tx, changes)), options)
  return change(client, { $transaction })
}

beforeEach(() => reset(pool))

test('Prisma: open and emit fail without the scope of a transaction', async (t) => {
  const client = open(t, 'Prisma 7')
  const isExplained = explains('@prisma/client', SCOPE.description)

  for (const scope of [undefined, { scopeId: 'a' }, { scopeState: { stack: ['a'] } }]) {
    const db = changeTransactions(client, { [SCOPE]: scope })
    await assert.rejects(Inbox.open(db), isExplained)
    await assert.rejects(db.$transaction((tx) => emit(tx, { name: 'placed' })), isExplained)
  }
  assert.deepEqual(await query('SELECT name FROM outbox'), [])
})

test('Prisma: versions before 7.5, which cannot nest transactions, need no scope', async (t) => {
  const db = changeTransactions(open(t, 'Prisma 7'), { [SCOPE]: undefined, $transaction: undefined })

  await Inbox.open(db)
  await db.$transaction((tx) => emit(tx, { name: 'placed' }))

  assert.deepEqual(await query('SELECT name FROM outbox'), [['placed']])
})

test("Knex: open and emit fail without the driver's response", async (t) => {
  const db = open(t, 'Knex')
  const { prototype } = db.raw('').constructor
  const { on } = prototype
  t.mock.method(prototype, 'on', function (name, listener) {
    return on.call(this, name, name === 'query-response' ? (result) => listener(result, {}) : listener)
  })

  const isExplained = explains('knex', 'query-response')
  await assert.rejects(Inbox.open(db), isExplained)
  await assert.rejects(db.transaction((tx) => emit(tx, { name: 'placed' })), isExplained)
})
