'use strict'

// Runs statements on the caller's connection, without importing its driver.
//
// A write must be queued in the same tick as its transaction check. Otherwise a ROLLBACK could get
// in between, as when another promise in a `Promise.all` rejects, and the write would autocommit.

const { describe } = require('../event')

class PostgresTable {
  dialect = 'postgres'
  now = '(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint)'

  constructor(source, name) {
    this.source = source
    this.quoted = name.replace(/\w+/g, '"$&"')
  }

  async query(statement, values = []) {
    let number = 0
    const text = statement.replaceAll('?', () => `$${++number}`)
    const { rows, rowCount } = await this.source.query({ text, values, rowMode: 'array' })
    return { rows, count: rowCount }
  }

  /** Returns false if the value of column `unique` is taken. The transaction stays usable. */
  async insert(row, unique) {
    const values = Object.values(row)
    const insert = `INSERT INTO ${this.quoted} (${Object.keys(row)}) SELECT ${values.map(() => '?')}`
    if (!unique) return (await this.#write(insert, values)).count > 0
    // With ON CONFLICT alone, the trigger would use up a sequence number for a duplicate.
    const absent = `NOT EXISTS (SELECT 1 FROM ${this.quoted} WHERE ${unique} = ?)`
    const { count } = await this.#write(`${insert} WHERE ${absent} ON CONFLICT (${unique}) DO NOTHING`, [...values, row[unique]])
    return count > 0
  }

  /** Returns false if the event's id is taken. */
  async insertEventOnce(row) {
    return this.insert(row, 'event_id')
  }

  /** Deletes the event if it matches `condition`. Returns true if it did. */
  async deleteEvent(id, condition) {
    return (await this.#write(`DELETE FROM ${this.quoted} WHERE event_id = ? AND ${condition}`, [id])).count > 0
  }

  async #write(statement, values) {
    // In a failed transaction ('E'), the server reports the error.
    if (!['T', 'E'].includes(this.source.getTransactionStatus?.())) throw noTransactionError()
    return this.query(statement, values)
  }
}

// mysql2 does not track the transaction status, so each write is conditional on this variable.
const IN_TRANSACTION = '@toa_outbox_in_transaction'
// Outside a transaction, the savepoint is discarded and releasing it fails, so ROW_COUNT() is -1.
// A write cannot call that function itself, because MySQL may evaluate it only once, on prepare.
const CHECK_TRANSACTION = ['SAVEPOINT toa_outbox', 'RELEASE SAVEPOINT toa_outbox', `SET ${IN_TRANSACTION} = (ROW_COUNT() = 0)`]
// The result of a lookup stays on the server, so that the write can be queued in the same tick.
const FOUND_ID = '@toa_outbox_found_id'

class MysqlTable {
  dialect = 'mysql'
  now = "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000)"

  constructor(source, name) {
    this.source = source
    this.quoted = name.replace(/\w+/g, '`$&`')
  }

  async query(sql, values) {
    // Bind values on the server, because client-side escaping is wrong with NO_BACKSLASH_ESCAPES.
    const [result] = await this.source[values ? 'execute' : 'query']({ sql, rowsAsArray: true }, values)
    return { rows: result, count: result.affectedRows, status: result.serverStatus }
  }

  /** Returns false for a duplicate. The row's first column must be NOT NULL. */
  async insert(row) {
    return this.#insertIf(IN_TRANSACTION, row)
  }

  async insertEventOnce(row) {
    // A duplicate key error keeps locks that block other inserts, so look first.
    const [, isInserted] = await Promise.all([this.#find(row.event_id), this.#insertIf(`${IN_TRANSACTION} AND ${FOUND_ID} IS NULL`, row)])
    return isInserted
  }

  async deleteEvent(id, condition) {
    // Deleting a missing event id would lock the gap, and block other inserts.
    const statement = `DELETE FROM ${this.quoted} WHERE ${IN_TRANSACTION} AND id = ${FOUND_ID} AND ${condition}`
    const [, isDeleted] = await Promise.all([this.#find(id, condition), this.#write(statement)])
    return isDeleted
  }

  /** Sets `FOUND_ID` to the event's primary key without locking, or to NULL, also on failure. */
  async #find(id, condition = 'true') {
    if (this.source.getConnection) throw noTransactionError()
    const select = `SELECT max(id) FROM ${this.quoted} WHERE event_id = ? AND ${condition} INTO ${FOUND_ID}`
    await Promise.all([this.query(`SET ${FOUND_ID} = CAST(NULL AS signed)`), this.query(select, [id])])
  }

  async #insertIf(condition, row) {
    const columns = Object.keys(row)
    // A NULL in the first column fails the insert, and a NULL key keeps the trigger from locking.
    const marks = columns.map((column, index) => (index === 0 || column === 'msg_key' ? `IF(${condition}, ?, NULL)` : '?'))
    try {
      return await this.#write(`INSERT INTO ${this.quoted} (${columns}) VALUES (${marks})`, Object.values(row))
    } catch (error) {
      const isSkipped = error.code === 'ER_BAD_NULL_ERROR' && error.message.includes(`'${columns[0]}'`)
      if (isSkipped || error.code === 'ER_DUP_ENTRY') return false
      throw error
    }
  }

  async #write(statement, values) {
    if (this.source.getConnection) throw noTransactionError()
    const queued = [...CHECK_TRANSACTION.map((check) => this.query(check)), this.query(statement, values)]
    const results = await Promise.allSettled(queued)
    const error = results.find(({ reason }) => reason)?.reason
    if (error) throw error.code === 'ER_SP_DOES_NOT_EXIST' ? noTransactionError() : error
    return results.at(-1).value.count > 0
  }
}

/** Returns a table on a connection or pool. Statements use `?` placeholders. */
function openTable(source, name) {
  if (typeof name !== 'string' || !/^([a-z_][a-z0-9_]{0,62}\.)?[a-z_][a-z0-9_]{0,39}$/.test(name)) {
    const rule = 'lowercase letters, digits and underscores, not starting with a digit, with at most 63 and 40 characters'
    throw new TypeError(`table must be [schema.]table in ${rule}, but is ${describe(name)}`)
  }
  if (source?.getTransactionStatus || source?.totalCount !== undefined) return new PostgresTable(source, name)
  // Only the callback API has a `promise` method.
  if (source?.execute && source.escapeId && !source.promise) return new MysqlTable(source, name)
  throw new TypeError('The first argument must be a connection of pg 8.21 or later, or of mysql2/promise')
}

function noTransactionError() {
  return new TypeError('The first argument must be a connection in a transaction, not a pool or an idle connection. Await BEGIN first')
}

/** PostgreSQL rejects NUL, and UTF-8 cannot encode lone surrogates. */
function isStorable(text) {
  return !/[\0\p{Surrogate}]/u.test(text)
}

function rejectUnknownOptions(method, rest) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw new TypeError(`${method} has no option ${unknown}`)
}

module.exports = { isStorable, openTable, rejectUnknownOptions }
