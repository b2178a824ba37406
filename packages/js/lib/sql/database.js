'use strict'

// Runs operations on the caller's database handle, without importing its library.
//
// An operation is a generator that yields what an adapter returned, and is resumed with the result.
// The same code thus serves better-sqlite3, whose transactions cannot wait for a promise.

const { describe } = require('../event')
const { adapt } = require('./adapters')
const { MysqlTable } = require('./dialects/mysql')
const { PostgresTable } = require('./dialects/postgres')
const { SqliteTable } = require('./dialects/sqlite')
const { noTransactionError, unsupportedError } = require('./errors')
const { hasEnded } = require('./guard')

const TABLES = { postgres: PostgresTable, mysql: MysqlTable, sqlite: SqliteTable }

/**
 * Runs `operation(adapter, ...args)`. Returns a promise, unless the adapter is synchronous.
 *
 * Declare a frequent operation once, and pass it `args`. The first call of each new generator
 * function is slow, because it gets a prototype of its own.
 */
function run(source, operation, ...args) {
  let adapter
  try {
    adapter = adapt(source)
  } catch (error) {
    return Promise.reject(error)
  }

  const steps = operation(adapter, ...args)
  return adapter.isSync ? runSync(steps) : runAsync(steps)
}

/** Like `run`, but refuses a handle that is known to have no transaction. */
function runInTransaction(source, operation, ...args) {
  return run(source, ifInTransaction, source, operation, args)
}

function* ifInTransaction(adapter, source, operation, args) {
  if (adapter.isRoot || hasEnded(source)) throw noTransactionError()
  return yield* operation(adapter, ...args)
}

function runSync(steps) {
  let step = steps.next()
  while (!step.done) step = steps.next(step.value)
  return step.value
}

async function runAsync(steps) {
  let step = steps.next()
  while (!step.done) step = steps.next(await step.value)
  return step.value
}

function* openTable(adapter, name) {
  if (typeof name !== 'string' || !/^([a-z0-9_-]{1,63}\.)?[a-z_][a-z0-9_]{0,39}$/.test(name)) {
    const rule = 'lowercase letters, digits and underscores, with at most 63 and 40 characters'
    const exception = 'only the schema may have hyphens, or start with a digit'
    throw new TypeError(`table must be [schema.]table in ${rule}, but is ${describe(name)}; ${exception}`)
  }

  // Do not yield needlessly: the first statement must be sent before the caller can roll back.
  const dialect = adapter.dialect ?? (yield adapter.detectDialect())
  if (!Object.hasOwn(TABLES, dialect)) throw unsupportedError(`the dialect ${describe(dialect)}`)
  return new TABLES[dialect](adapter, name)
}

/** Like `openTable`, for an operation that needs no transaction, and must not leave one open. */
function* openAutocommitting(adapter, name) {
  const table = yield* openTable(adapter, name)
  yield* table.requireAutocommit()
  return table
}

/** PostgreSQL rejects NUL, and UTF-8 cannot encode lone surrogates. */
function isStorable(text) {
  // Node.js 18 lacks `isWellFormed`, which is several times faster.
  return !text.includes('\0') && (text.isWellFormed?.() ?? !/\p{Surrogate}/u.test(text))
}

module.exports = { isStorable, openAutocommitting, openTable, run, runInTransaction }
