'use strict'

// Prisma 8 has a new client, which shares nothing with that of Prisma 7.

/** The tag and the last statement of each transaction object. */
const scopes = new WeakMap()
let lastTag = 0

function adapt(db) {
  const target = db.raw?.sql?.(['SELECT 1']).affectedCount().build().meta.target
  if (target !== 'postgres') {
    throw new TypeError(
      'This Prisma 8 client is not for PostgreSQL, or is a prerelease. ' +
        'toa-outbox supports Prisma 8 on PostgreSQL, and Prisma 7 on every SQL database. ' +
        'Install prisma@7 and @prisma/client@7, or pass an Adapter'
    )
  }

  const scope = scopes.get(db) ?? { tag: ++lastTag }
  // A root client has a pool, so its statements need not wait for each other.
  const isRoot = db.invalidated !== false
  if (!isRoot) scopes.set(db, scope)

  // Middleware can reorder concurrent statements, and delay one until its savepoint has rolled back.
  // So each waits for the previous one. Then either Prisma refuses a late write, or the rollback
  // has removed the tag that the write requires.
  const send = (call) => {
    scope.last = Promise.resolve(scope.last).then(call, call)
    return scope.last
  }

  const template = (sql, values) => db.raw.sql(sql.split(/\$\d+/), ...values)
  const readRows = (sql, values) => db.query(template(sql, values).returnsRow(columnsOf(sql)).build()).toArray()
  const countRows = async (sql, values) => {
    const { affectedRows } = await db.execute(template(sql, values).affectedCount().build())
    return affectedRows
  }

  return {
    dialect: 'postgres',
    isRoot,
    transactionTag: scope.tag,
    query: (sql, values) => send(() => readRows(sql, values)),
    execute: (sql, values) => send(() => countRows(sql, values)),
  }
}

/** Prisma returns only declared columns. Ours are text, and named c0, c1 and so on. */
function columnsOf(sql) {
  const names = sql.match(/(?<= AS )c\d+/g)
  return Object.fromEntries(names.map((name) => [name, { codecId: 'pg/text@1', nullable: true }]))
}

module.exports = { prisma8: { accepts: (source) => source.orm && source.sql, adapt } }
