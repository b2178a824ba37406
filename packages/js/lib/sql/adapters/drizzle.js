'use strict'

const { unsupportedError } = require('../errors')
const { fromDriver, inline } = require('./drivers')

/** Drizzle exports this symbol as `entityKind`. Unlike a class name, its value survives bundling. */
const ENTITY_KIND = Symbol.for('drizzle:entityKind')
const DIALECTS = { NodePg: 'postgres', PostgresJs: 'postgres', MySql2: 'mysql', BetterSQLite: 'sqlite' }

/** `$primary` is set by `withReplicas`. */
const kindOf = (db) => (db.$primary ?? db).constructor?.[ENTITY_KIND]

function adapt(db) {
  const kind = kindOf(db)
  const dialect = DIALECTS[kind.replace(/3?(Database|Transaction)$/, '')]
  if (!dialect) throw unsupportedError(`Drizzle's ${kind}`)

  const isRoot = !kind.endsWith('Transaction')
  // Binding the values would require importing Drizzle's `sql`.
  if (dialect !== 'sqlite') return fromDriver(dialect, isRoot, (sql, values) => db.execute(inline(sql, values)))

  return {
    dialect,
    isRoot,
    isSync: true,
    query: (sql, values) => db.all(inline(sql, values)),
    execute: (sql, values) => db.run(inline(sql, values)).changes,
  }
}

module.exports = { drizzle: { accepts: kindOf, adapt, transactionMethods: ['transaction'] } }
