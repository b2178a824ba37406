'use strict'

// Connects to TOA_OUTBOX_STORE, after `toa-outbox init --ordered outbox tea_pots_outbox`.

const url = process.env.TOA_OUTBOX_STORE
const isMysql = url.startsWith('mysql:')
const pool = isMysql ? require('mysql2/promise').createPool(url) : new (require('pg').Pool)({ connectionString: url })

async function query(statement) {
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

module.exports = { connect, isMysql, pool, query, transaction, url }
