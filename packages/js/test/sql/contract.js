'use strict'

// The contract that every adapter must meet.

const assert = require('node:assert/strict')
const { after, before, beforeEach, describe, test } = require('node:test')
const { setImmediate } = require('node:timers/promises')

const { cancel, emit, emitted, Endpoints, IdTaken, Inbox, reset } = require('toa-outbox/sql')
const { endpoint, valid } = require('../../../contract/endpoints.json')
const idCases = require('../../../contract/ids.json')
const { dialect, pool, query, transaction: rawTransaction } = require('./drivers')

const NO_TRANSACTION = /TypeError: .*must be a connection in a transaction/
/** Libraries that refuse an ended handle themselves do so in their own words. */
const ENDED = /transaction|released/i

const message = { row: 'r/1', label: 'placed' }
const scheduled = { name: 'due', id: 'scheduled', notBefore: new Date(Date.now() + 3_600_000) }
const failure = new Error('the application failed')
const column = async (select) => (await query(select)).flat()
const committed = () => column('SELECT event_id FROM outbox ORDER BY id')
const claimed = () => column('SELECT message_key FROM inbox')

const endpoints = new Endpoints()
const storedEndpoints = (columns = '*') => query(`SELECT ${columns} FROM webhook_endpoints ORDER BY id`)

/** On MySQL, this table has the default collation, which ignores case. */
const CREATE_ENDPOINTS = `CREATE TABLE IF NOT EXISTS webhook_endpoints (
  id varchar(255) PRIMARY KEY, tenant varchar(63) NOT NULL, url text NOT NULL, secrets text NOT NULL,
  events text NOT NULL, enabled boolean NOT NULL DEFAULT true, revision varchar(64) NOT NULL DEFAULT '')`

/** Runs a generator like an async function, or synchronously if the library requires it. */
function drive(steps, isSync, method = 'next', input = undefined) {
  const { done, value } = steps[method](input)
  if (done) return value
  if (isSync) return drive(steps, isSync, 'next', value)
  return Promise.resolve(value).then((result) => drive(steps, isSync, 'next', result), (error) => drive(steps, isSync, 'throw', error))
}

/** Returns the error of `call`, which must fail. */
function* errorOf(call) {
  try {
    yield call()
  } catch (error) {
    return error
  }
  assert.fail('the call succeeded')
}

/** Declares the tests for one entry of libraries.js. */
function testContract({ name, open, isSync = false, canOvertake = false, unguarded = [] }) {
  describe(name, () => {
    let library, inbox
    const callback = (steps) => (isSync ? (tx) => drive(steps(tx), true) : async (tx) => drive(steps(tx), false))
    const transaction = async (steps) => library.transaction(callback(steps))
    const nested = (tx, steps) => library.nested(tx, callback(steps))
    const rollBack = (steps) =>
      assert.rejects(transaction(function* (tx) {
        yield* steps(tx)
        throw failure
      }), failure)
    const writes = (tx) => [
      () => emit(tx, { name: 'placed' }),
      () => emit(tx, { name: 'placed', id: 'own', key: 'k' }),
      () => cancel(tx, scheduled.id),
      () => inbox.claim(tx, 'billing', message),
    ]

    function* writeAll(tx) {
      for (const write of writes(tx)) yield write()
    }

    function* assertRefused(tx, pattern) {
      for (const write of writes(tx)) assert.match(String(yield* errorOf(write)), pattern)
    }

    async function assertNothingWritten() {
      assert.deepEqual([await committed(), await claimed()], [[scheduled.id], []])
    }

    before(async () => {
      library = await open()
      await query('DROP TABLE IF EXISTS inbox')
      await Inbox.open(library.root)
      inbox = await Inbox.open(library.root)
    })
    beforeEach(async () => {
      await reset(pool)
      await rawTransaction((db) => emit(db, scheduled))
    })
    after(() => library.close())

    test('a commit publishes', async () => {
      const [id, ...results] = await transaction(function* (tx) {
        const results = []
        for (const write of writes(tx)) results.push(yield write())
        return results
      })
      assert.deepEqual(results, ['own', 'cancelled', true])
      assert.deepEqual([await committed(), await claimed()], [[id, 'own'], ['billing//placed/r/1']])
    })

    test('a rollback publishes nothing', async () => {
      await rollBack(writeAll)
      await assertNothingWritten()
    })

    test('a nested transaction commits only with its parent', async () => {
      await rollBack(function* (tx) {
        yield nested(tx, writeAll)
      })
      await assertNothingWritten()
      await transaction(function* (tx) {
        yield nested(tx, writeAll)
      })
      assert.deepEqual((await committed()).slice(1), ['own'])
    })

    test('a nested rollback discards only its own events', async () => {
      await transaction(function* (tx) {
        yield emit(tx, { name: 'placed', id: 'before' })
        const error = yield* errorOf(() => nested(tx, function* (inner) {
          yield* writeAll(inner)
          throw failure
        }))
        assert.equal(error, failure)
        yield emit(tx, { name: 'placed', id: 'after' })
      })
      assert.deepEqual([await committed(), await claimed()], [[scheduled.id, 'before', 'after'], []])
    })

    test('a root client is refused', async () => {
      await drive(assertRefused(library.root, NO_TRANSACTION), isSync)
      await assertNothingWritten()
    })

    /** Returns the handles of a transaction that committed and of one that rolled back, both unused. */
    async function endedHandles() {
      const handles = []
      // eslint-disable-next-line require-yield -- transaction bodies must be generators
      const keep = function* (tx) {
        handles.push(tx)
      }
      await transaction(keep)
      await rollBack(keep)
      return handles
    }

    test('an ended handle is refused', async () => {
      for (const tx of await endedHandles()) await drive(assertRefused(tx, ENDED), isSync)
      await assertNothingWritten()
    })

    test('an ended handle is refused while its connection is in another transaction', { skip: unguarded.includes('next') }, async () => {
      const handles = await endedHandles()
      await transaction(function* () {
        for (const tx of handles) yield* assertRefused(tx, ENDED)
      })
      await assertNothingWritten()
    })

    test('the handle of a nested transaction is refused after its rollback', { skip: unguarded.includes('outer') }, async () => {
      await transaction(function* (tx) {
        let ended
        // eslint-disable-next-line require-yield -- transaction bodies must be generators
        yield* errorOf(() => nested(tx, function* (inner) {
          ended = inner
          throw failure
        }))
        yield* assertRefused(ended, ENDED)
      })
      await assertNothingWritten()
    })

    /** Calls `attempt` with callbacks that fail ever later, while their writes are in flight. */
    async function raceFailures(attempt) {
      // SQLite runs statements within microtasks, so it has more interleavings.
      const microtasks = (dialect === 'sqlite' ? [0, 1, 2, 3, 5, 8, 13, 21, 34] : [0, 5]).map((count) => async () => {
        for (let tick = 0; tick < count; tick++) await null
      })
      for (const delay of [...microtasks, () => setImmediate(), (tx) => library.execute(tx, 'SELECT 1')]) {
        let pending
        await attempt((tx) => {
          const branch = (async () => {
            await delay(tx)
            throw failure
          })()
          pending = writes(tx).map((write) => write())
          return Promise.all([branch, ...pending])
        })
        await Promise.allSettled(pending)
      }
      await assertNothingWritten()
    }

    test('a failing branch rolls back the writes in flight', { skip: isSync }, () =>
      raceFailures(async (work) => {
        await assert.rejects(library.transaction(work), failure)
        // This would commit a write that came late.
        await library.transaction(async (tx) => library.execute(tx, 'SELECT 1'))
      }))

    test('a failing branch of a nested transaction rolls back the writes in flight', { skip: isSync || canOvertake }, () =>
      raceFailures((work) =>
        library.transaction(async (tx) => {
          await assert.rejects(library.nested(tx, work), failure)
          await library.execute(tx, 'SELECT 1')
        }).catch((error) => {
          // Prisma 7 rolls back the outer transaction too.
          if (name !== 'Prisma 7' || error instanceof assert.AssertionError) throw error
        })))

    test('concurrent branches all commit', { skip: isSync }, async () => {
      const busy = async (tx) => {
        for (let count = 0; count < 10; count++) await library.execute(tx, 'SELECT 1')
      }
      const results = await library.transaction((tx) => Promise.all([busy(tx), ...[...writes(tx), ...writes(tx)].map((write) => write()), busy(tx)]))
      assert.deepEqual([results.slice(2, 5), results.slice(6, 9)], [['own', 'cancelled', true], ['own', 'may-be-delivered', false]])
      assert.equal((await committed()).length, 3)
    })

    test('an id is written once, and cancelled once', async () => {
      const event = { name: 'placed', id: 'é', key: 7, payload: { a: 1, b: '🍵' } }
      await transaction(function* (tx) {
        for (const payload of [event.payload, { b: '🍵', a: 1 }]) assert.equal(yield emit(tx, { ...event, payload }), 'é')
        assert.ok((yield* errorOf(() => emit(tx, { ...event, payload: 1 }))) instanceof IdTaken)
        assert.equal(yield emit(tx, scheduled), scheduled.id)
        const results = []
        for (const id of [scheduled.id, scheduled.id, 'é', 'unknown']) results.push(yield cancel(tx, id))
        assert.deepEqual(results, ['cancelled', ...Array(3).fill('may-be-delivered')])
      })
      assert.deepEqual(await committed(), ['é'])
    })

    test('the tenant is part of an idempotent event', async () => {
      const binary = { ...scheduled, payload: Buffer.of(1), contentType: 'a/b' }
      for (const event of [{ name: 'placed' }, binary]) {
        for (const [index, { first, second, taken }] of idCases.entries()) {
          const id = `${event.name}-${index}`
          await transaction(function* (tx) {
            yield emit(tx, { ...event, ...first, id })

            const repeat = () => emit(tx, { ...event, ...second, id })
            if (taken) assert.ok((yield* errorOf(repeat)) instanceof IdTaken, id)
            else assert.equal(yield repeat(), id)
          })
        }
      }
      const written = (await committed()).filter((id) => id !== scheduled.id)
      assert.equal(written.length, 2 * idCases.length)
    })

    test('emitted returns events unchanged', async () => {
      const text = `? ?? \\? $1 $$ :name @p '"\\ -- /* Привет🙂é`
      const events = [
        { name: 'placed' },
        { name: '?$1:name🙂', payload: { [text]: text, snake_case: [1.5, null] }, key: text, headers: { x_tenant: text }, id: text },
        { name: 'placed', payload: '2026-01-01T00:00:00.000Z', key: '007', notBefore: scheduled.notBefore },
        { name: 'packed', payload: Buffer.from(Array.from({ length: 256 }, (_, byte) => byte)), contentType: 'a/b', id: 'bytes' },
        { name: 'packed', payload: Buffer.of(), contentType: 'a/b', id: 'empty' },
      ]
      const emitAll = function* (tx) {
        for (const event of [...events, ...events.filter(({ id }) => id)]) yield emit(tx, event)
      }
      assert.deepEqual(await emitted(library.root, () => rollBack(emitAll).then(() => transaction(emitAll))), events)
      const stored = await query('SELECT concat(payload), msg_key FROM outbox WHERE headers IS NOT NULL')
      assert.deepEqual(stored, [[JSON.stringify(events[1].payload), text]])
    })

    test('a message is claimed once until it is pruned', async () => {
      const claim = (consumer) =>
        transaction(function* (tx) {
          return yield inbox.claim(tx, consumer, message)
        })
      assert.deepEqual([await claim('billing'), await claim('billing')], [true, false])
      await query('UPDATE inbox SET handled_at = handled_at - 2 * 86400000')
      assert.equal(await claim('mail'), true)
      assert.deepEqual([await inbox.prune(library.root), await inbox.prune(library.root, { keepDays: 1 })], [0, 1])
      assert.deepEqual([await claim('billing'), await claim('mail')], [true, false])
      await assert.rejects(Inbox.open(library.root, { table: 'outbox' }), /cannot be the inbox/)
    })

    test('reset empties the outbox, its counters and the inbox', async () => {
      await transaction(writeAll)
      await reset(library.root)
      assert.deepEqual([await committed(), await claimed(), await query('SELECT * FROM outbox_keys')], [[], [], []])
    })

    test('a tenant becomes a header', async () => {
      const work = function* (tx) {
        yield emit(tx, { name: 'placed', tenant: 7, headers: { a: 1 } })
        const error = yield* errorOf(() => emit(tx, { name: 'placed', tenant: 'acme', headers: { 'Toa-Tenant': 'globex' } }))
        assert.match(error.message, /toa-tenant/)
      }
      assert.deepEqual(await emitted(library.root, () => transaction(work)), [{ name: 'placed', tenant: '7', headers: { a: 1 } }])
      assert.deepEqual(await column("SELECT concat(headers) FROM outbox WHERE name = 'placed'"), ['{"a":1,"toa-tenant":"7"}'])
    })

    describe('endpoints', () => {
      const save = (fields) =>
        transaction(function* (tx) {
          yield endpoints.save(tx, { ...endpoint, ...fields })
        })

      before(() => query(CREATE_ENDPOINTS))
      beforeEach(() => query('DELETE FROM webhook_endpoints'))
      after(() => query('DROP TABLE webhook_endpoints'))

      test('a saved endpoint is read back', async () => {
        for (const { input, stored } of valid) {
          await save(input)

          const expected = { events: ['*'], enabled: true, ...endpoint, ...input, ...stored }
          const found = [await endpoints.get(library.root, expected), ...(await endpoints.list(library.root, expected))]
          assert.deepEqual(found.map((fields) => ({ ...fields })), [expected, expected])
        }
      })

      test('save replaces the row with a new revision', async () => {
        const fields = { secrets: ['whsec_YQ==', 'whsec_YWI='], events: ['*.a', '*.b'] }
        await save(fields)
        const revisions = await storedEndpoints('revision')
        await save(fields)

        assert.notDeepEqual(await storedEndpoints('revision'), revisions)
        assert.deepEqual(await storedEndpoints('secrets, events'), [['whsec_YQ== whsec_YWI=', '*.a *.b']])
      })

      test("a tenant cannot reach another's endpoint", async () => {
        await save()
        const original = await storedEndpoints()

        for (const tenant of ['globex', 'Acme']) {
          const foreign = { ...endpoint, tenant, url: 'https://b.example' }
          await transaction(function* (tx) {
            assert.ok((yield* errorOf(() => endpoints.save(tx, foreign))) instanceof IdTaken)
            assert.equal(yield endpoints.delete(tx, foreign), false)
          })
          assert.equal(await endpoints.get(library.root, foreign), null)
          assert.deepEqual(await endpoints.list(library.root, foreign), [])
        }
        assert.deepEqual(await storedEndpoints(), original)

        await transaction(function* (tx) {
          assert.equal(yield endpoints.delete(tx, endpoint), true)
        })
        assert.deepEqual(await storedEndpoints(), [])
      })

      test('writes need a transaction, and roll back with it', async () => {
        await save()
        const original = await storedEndpoints()

        await rollBack(function* (tx) {
          yield endpoints.save(tx, { ...endpoint, id: 'ep_2' })
          yield endpoints.delete(tx, endpoint)
        })
        await assert.rejects(async () => endpoints.save(library.root, endpoint), NO_TRANSACTION)
        await assert.rejects(async () => endpoints.delete(library.root, endpoint), NO_TRANSACTION)
        assert.deepEqual(await storedEndpoints(), original)
      })
    })

    // This is last, because some libraries do not recover from it.
    test('writes are refused after the database has rolled back', async () => {
      let checked = false
      // Some libraries fail to commit after this.
      await transaction(function* (tx) {
        yield library.execute(tx, 'ROLLBACK')
        yield* assertRefused(tx, ENDED)
        checked = true
      }).catch((error) => assert.ok(checked, error))
      await assertNothingWritten()
    })
  })
}

module.exports = { testContract }
