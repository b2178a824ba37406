'use strict'

const { unsupportedError } = require('../errors')
const { fromDriver } = require('./drivers')

const DIALECTS = { pg: 'postgres', mysql2: 'mysql', 'better-sqlite3': 'sqlite' }

function adapt(db) {
  const dialect = DIALECTS[db.client.driverName]
  if (!dialect) throw unsupportedError(`Knex with ${db.client.driverName}`)

  return fromDriver(dialect, !db.isTransaction || db.isCompleted(), async (sql, values) => {
    let result
    // Knex takes `?` placeholders in every dialect. The event has the driver's result, while the
    // promise has whatever `postProcessResponse` made of it.
    await db.raw(sql.replace(/\$\d+/g, '?'), values).on('query-response', (_, { response }) => (result = response))
    return result
  })
}

module.exports = { knex: { accepts: (source) => source.raw && source.client?.driverName, adapt } }
