'use strict'

const { missingPartError } = require('../../private-parts')
const { unsupportedError } = require('../errors')
const { fromDriver } = require('./drivers')

const DIALECTS = { pg: 'postgres', mysql2: 'mysql', 'better-sqlite3': 'sqlite' }

function adapt(db) {
  const dialect = DIALECTS[db.client.driverName]
  if (!dialect) throw unsupportedError(`Knex with ${db.client.driverName}`)

  const isRoot = !db.isTransaction || db.isCompleted()
  return fromDriver(dialect, isRoot, (sql, values) => send(db, sql, values))
}

/** Resolves to the driver's result. */
async function send(db, sql, values) {
  // Knex takes `?` placeholders in every dialect.
  const statement = db.raw(sql.replace(/\$\d+/g, '?'), values)

  // The event has the driver's result, while the promise has what `postProcessResponse` made of it.
  let result
  await statement.on('query-response', (_, query) => {
    result = query?.response
  })

  if (result === undefined) throw missingPartError('knex', "the driver's response in the query-response event")
  return result
}

module.exports = { knex: { accepts: (source) => source.raw && source.client?.driverName, adapt } }
