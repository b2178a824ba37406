'use strict'

const { noTransactionError } = require('../errors')

const MAX_STATEMENTS = 100

/** Returns an adapter whose `send(sql, values)` resolves to the result of a driver. */
function fromDriver(dialect, isRoot, send) {
  // mysql2 resolves to `[result, fields]`.
  const result = async (sql, values) => (dialect === 'mysql' ? (await send(sql, values))[0] : send(sql, values))

  return {
    dialect,
    isRoot,
    query: (sql, values) => result(sql, values).then((rows) => rows.rows ?? rows),
    execute: (sql, values) => result(sql, values).then(countRows),
  }
}

function countRows(result) {
  const field = ['rowCount', 'affectedRows', 'count', 'changes'].find((name) => name in result)
  // The count is null for DDL on PostgreSQL.
  return field && (result[field] ?? 0)
}

/** Replaces the placeholders with the values. Those are base64 or hex, so they need no escaping. */
function inline(sql, values) {
  let position = 0
  return sql.replace(/\$\d+|\?/g, () => `'${values[position++]}'`)
}

const pg = {
  accepts: (source) => source.getTransactionStatus || source.totalCount !== undefined,
  adapt(client) {
    const isPool = client.totalCount !== undefined
    const adapter = fromDriver('postgres', isPool, (text, values) => client.query({ text, values, rowMode: 'array' }))

    adapter.isIdleInTransaction = () => isIdle(client) && client.getTransactionStatus() === 'T'
    adapter.executeInTransaction = (text, values) => client.query(text, requireTransaction(client, values)).then(countRows)
    return adapter
  },
}

/** Returns true if a `pg` client's status is current. Without these private parts, it returns false. */
function isIdle(client) {
  return !client.pipeline && client.readyForQuery === true && client._queryQueue?.length === 0
}

/**
 * Makes `pg` check the status again when it sends the values. A wrapper of `query` may be holding
 * back a ROLLBACK that the client does not know about yet.
 */
function requireTransaction(client, [first, ...others]) {
  function toPostgres() {
    if (client.getTransactionStatus() === 'I') throw noTransactionError()
    return first
  }

  return [{ toPostgres }, ...others]
}

const mysql2 = {
  // Only the callback API has a `promise` method.
  accepts: (source) => source.execute && source.escapeId && !source.promise,
  adapt(connection) {
    const isPool = 'getConnection' in connection
    return fromDriver('mysql', isPool, (sql) => connection.query({ sql, rowsAsArray: true }))
  },
}

const postgresJs = {
  accepts: (source) => typeof source === 'function' && source.unsafe,
  adapt(sql) {
    const isRoot = 'end' in sql
    // Binding takes a round trip to describe the statement, which can hang in PgBouncer if it is
    // pipelined outside a transaction.
    return fromDriver('postgres', isRoot, (text, values) => sql.unsafe(inline(text, values)))
  },
  transactionMethods: ['begin', 'savepoint'],
}

const betterSqlite3 = {
  accepts: (source) => source.pragma && typeof source.inTransaction === 'boolean',
  adapt: (db) => ({
    dialect: 'sqlite',
    isSync: true,
    isRoot: !db.inTransaction,
    // The driver refuses booleans, and binds numbers as floats. Ours are all integers.
    toParameter: (value) => (typeof value === 'boolean' || typeof value === 'number' ? BigInt(value) : value),
    isIdleInTransaction: () => db.inTransaction,
    query: (sql, values) => db.prepare(sql).all(values),
    execute: (sql, values) => db.prepare(sql).run(values).changes,
    executeInTransaction: (sql, values) => prepareOnce(db, sql).run(values).changes,
  }),
}

/** The compiled statements of each SQLite database, by their text. */
const statements = new WeakMap()

/** Compiling an insert and its triggers takes longer than running it. SQLite recompiles it after DDL. */
function prepareOnce(db, sql) {
  if (!statements.has(db)) statements.set(db, new Map())
  const cache = statements.get(db)

  const cached = cache.get(sql)
  if (cached) return cached

  const statement = db.prepare(sql)
  if (cache.size === MAX_STATEMENTS) cache.clear()
  cache.set(sql, statement)
  return statement
}

module.exports = { betterSqlite3, fromDriver, inline, mysql2, pg, postgresJs }
