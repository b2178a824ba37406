'use strict'

const { unsupportedError } = require('../errors')
const { fromDriver } = require('./drivers')

const DIALECTS = { pg: 'postgres', mysql2: 'mysql', 'better-sqlite3': 'sqlite' }

function adapt(db) {
  const dialect = DIALECTS[db.client.driverName]
  if (!dialect) throw unsupportedError(`Knex with ${db.client.driverName}`)
  // Knex takes `?` placeholders in every dialect.
  return fromDriver(dialect, !db.isTransaction || db.isCompleted(), (sql, values) => db.raw(sql.replace(/\$\d+/g, '?'), values))
}

module.exports = { knex: { accepts: (source) => source.raw && source.client?.driverName, adapt } }
