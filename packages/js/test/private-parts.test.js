'use strict'

// Versions of the driver that lack the private parts that the package reads.

const assert = require('node:assert/strict')
const { test } = require('node:test')

const { Inbox, Outbox } = require('toa-outbox')
const { peerDependencies } = require('toa-outbox/package.json')
const { database, databaseUri } = require('./support')

const uri = databaseUri(database())

/** Returns a view of `session` whose properties are replaced with `changes`. */
function change(session, changes) {
  const get = (_, name) => {
    const value = name in changes ? changes[name] : session[name]
    return typeof value === 'function' ? value.bind(session) : value
  }
  return new Proxy(session, { get })
}

const cases = [
  { problem: 'is missing', part: 'ClientSession.transaction', changes: { transaction: undefined } },
  { problem: 'is reused', part: 'ClientSession.transaction', changes: { transaction: {} } },
  { problem: 'is missing', part: '@@mdb.bson.version', changes: { id: { id: {} } } },
]

for (const driver of ['mongodb', 'mongodb7']) {
  const { MongoClient } = require(driver)
  const { version } = require(`${driver}/package.json`)

  for (const { problem, part, changes } of cases) {
    test(`${driver}: open fails if ${part} ${problem}`, async (t) => {
      const client = new MongoClient(uri)
      t.after(() => client.close())
      const start = client.startSession.bind(client)
      // The driver starts implicit sessions with options.
      client.startSession = (options) => (options ? start(options) : change(start(), changes))

      const isExplained = ({ message }) =>
        [`mongodb ${version}`, part, peerDependencies.mongodb].every((text) => message.includes(text))
      await assert.rejects(Outbox.open(client.db(), 'orders'), isExplained)
      await assert.rejects(Inbox.open(client.db()), isExplained)
    })
  }

  test(`${driver}: the check does not use the default write concern`, async (t) => {
    const client = new MongoClient(uri, { writeConcern: { w: 0 } })
    t.after(() => client.close())

    await Inbox.open(client.db(undefined, { writeConcern: { w: 1 } }))
  })
}
