'use strict'

// Connects to TOA_OUTBOX_STORE, after `toa-outbox init --ordered outbox tea_pots_outbox`.

const url = process.env.TOA_OUTBOX_STORE
const dialect = url.match(/^(postgres|mysql|sqlite)/)[0]
const isMysql = dialect === 'mysql'
const filename = url.replace(/^sqlite:(\/\/)?|\?.*/g, '')

/** Gives better-sqlite3 the methods of a pool. */
function openSqlite() {
  const db = new (require('better-sqlite3'))(filename)
  const query = (sql) => {
    const statement = db.prepare(sql)
    return statement.reader ? statement.raw().all() : statement.run()
  }
  return Object.assign(db, { query, connect: () => db, release() {}, end: () => db.close() })
}

const pool = {
  postgres: () => new (require('pg').Pool)({ connectionString: url }),
  mysql: () => require('mysql2/promise').createPool(url),
  sqlite: openSqlite,
}[dialect]()

async function query(statement) {
  if (dialect === 'sqlite') return pool.query(statement)
  return isMysql ? (await pool.query({ sql: statement, rowsAsArray: true }))[0] : (await pool.query({ text: statement, rowMode: 'array' })).rows
}

/** Returns a connection outside the pool, which is closed when the test ends. */
async function connect(t, options) {
  const connection = await (isMysql
    ? require('mysql2/promise').createConnection({ uri: url, ...options })
    : new (require('pg').Client)({ connectionString: url, ...options }).connect())
  t.after(() => connection.end())
  return connection
}

async function transaction(work, end = 'COMMIT') {
  const connection = await (isMysql ? pool.getConnection() : pool.connect())
  await connection.query('BEGIN')
  try {
    return await work(connection)
  } finally {
    await connection.query(end)
    connection.release()
  }
}

module.exports = { connect, dialect, filename, isMysql, pool, query, transaction, url }
