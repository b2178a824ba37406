'use strict'

// Runs examples/express against the sidecar.

const assert = require('node:assert/strict')
const { spawn } = require('node:child_process')
const { readFileSync } = require('node:fs')
const { join } = require('node:path')
const { createInterface } = require('node:readline')
const { test } = require('node:test')

const { database, databaseUri, skipWithoutBinary, spawnOptions } = require('./support')

const root = join(__dirname, '..')
const example = join(root, '../../examples/express')
const db = database()

/** Starts a process that ends with the test. Returns a function that reads a line of its output. */
function start(t, command, options) {
  const child = spawn('setpriv', ['--pdeathsig', 'KILL', ...command], { ...options, stdio: ['ignore', 'pipe', 'inherit'] })
  t.after(() => child.kill('SIGKILL'))
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]()
  return async () => (await lines.next()).value ?? assert.fail(`${command[0]} exited`)
}

test('the Express example delivers the events of an order in sequence', { timeout: 120_000 }, async (t) => {
  // With --eval, Node resolves packages from the working directory.
  const node = [process.execPath, '--input-type=module', '--eval', readFileSync(join(example, 'app.js'), 'utf8')]
  const readLog = start(t, node, { cwd: root, env: { ...process.env, MONGODB_URI: databaseUri(db), PORT: '0' } })
  const [origin] = (await readLog()).match(/http:\S+/)
  const post = (path, body = {}) =>
    fetch(origin + path, { method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) })

  assert.equal((await post('/orders')).status, 400)
  assert.equal((await post('/orders/unknown/pay')).status, 400)
  assert.equal((await post(`/orders/${'0'.repeat(24)}/pay`)).status, 404)
  const { _id } = await (await post('/orders', { total: 12.5 })).json()
  assert.equal((await post(`/orders/${_id}/ship`)).status, 409)
  const payments = await Promise.all([1, 2].map(() => post(`/orders/${_id}/pay`)))
  assert.deepEqual(payments.map(({ status }) => status).sort(), [200, 409])
  assert.equal((await post(`/orders/${_id}/ship`)).status, 200)

  const expected = ['placed', 'paid', 'shipped'].map((name, index) => [_id, index + 1, name, name])
  const rows = await db.collection('orders_outbox').find().sort({ seq: 1 }).toArray()
  assert.deepEqual(rows.map(({ key, seq, event }) => [key, seq, event.name, event.payload.status]), expected)
  assert.deepEqual(await db.collection('orders').distinct('status'), ['shipped'])

  await t.test('delivery', { skip: skipWithoutBinary }, async (t) => {
    const readMessage = start(t, ['toa-outbox', 'run'], { ...spawnOptions(db), cwd: example })
    for (const message of expected) {
      const { key, seq, label, body } = JSON.parse(await readMessage())
      assert.deepEqual([key, seq, label, body.status], message)
    }
  })
})
