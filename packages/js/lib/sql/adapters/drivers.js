'use strict'

/** Returns an adapter whose `send(sql, values)` resolves to the result of a driver. */
function fromDriver(dialect, isRoot, send) {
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

const pg = {
  accepts: (source) => source.getTransactionStatus || source.totalCount !== undefined,
  adapt: (client) => fromDriver('postgres', client.totalCount !== undefined, (text, values) => client.query({ text, values, rowMode: 'array' })),
}

const mysql2 = {
  // Only the callback API has a `promise` method.
  accepts: (source) => source.execute && source.escapeId && !source.promise,
  adapt: (connection) => fromDriver('mysql', 'getConnection' in connection, (sql) => connection.query({ sql, rowsAsArray: true })),
}

const postgresJs = {
  accepts: (source) => typeof source === 'function' && source.unsafe,
  adapt: (sql) => fromDriver('postgres', 'end' in sql, (text, values) => sql.unsafe(text, values)),
  transactionMethods: ['begin', 'savepoint'],
}

const betterSqlite3 = {
  accepts: (source) => source.pragma && typeof source.inTransaction === 'boolean',
  adapt: (db) => ({
    dialect: 'sqlite',
    isSync: true,
    isRoot: !db.inTransaction,
    query: (sql, values) => db.prepare(sql).all(values),
    execute: (sql, values) => db.prepare(sql).run(values).changes,
  }),
}

module.exports = { betterSqlite3, fromDriver, mysql2, pg, postgresJs }
