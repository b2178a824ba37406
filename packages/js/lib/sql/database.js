'use strict'

// Runs statements on the caller's connection, without importing its driver.
//
// Each write is conditional on a transaction check that the server runs just before it. The driver's
// own status is stale while a ROLLBACK is queued, as when another promise in a `Promise.all` rejects.
// The check and the write are queued in the same tick, so that no statement can get in between.

const { describe } = require('../event')

const JSON_COLUMNS = ['headers', 'payload']

// SAVEPOINT fails outside a transaction. Nothing is written under it, so it takes no transaction id.
const POSTGRES_CHECK = 'SAVEPOINT toa_outbox; RELEASE toa_outbox; SET LOCAL toa_outbox.in_transaction = on'
const POSTGRES_IN_TRANSACTION = "current_setting('toa_outbox.in_transaction', true) = 'on'"
const NO_ACTIVE_SQL_TRANSACTION = '25P01'

class PostgresTable {
  dialect = 'postgres'
  /** The `payload` of a binary row. Relays of format version 1 cannot parse it, and leave the row for a newer one. */
  binaryMarker = '{"payload_bytes":1e999}'
  missingColumnCode = '42703'
  now = '(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint)'

  constructor(source, name) {
    this.source = source
    this.quoted = name.replace(/\w+/g, '"$&"')
  }

  async query(statement, values = []) {
    const [sql, bound] = bindAsAscii(statement, values)
    let number = 0
    const text = sql.replaceAll('?', () => `$${++number}`)
    const { rows, rowCount } = await this.source.query({ text, values: bound, rowMode: 'array' })
    return { rows, count: rowCount }
  }

  /** Returns false if the value of column `unique` is taken. The transaction stays usable. */
  async insert(row, unique, condition = 'true', conditionValues = []) {
    const columns = Object.keys(row)
    const marks = columns.map((column) => (JSON_COLUMNS.includes(column) ? 'CAST(? AS json)' : '?'))
    const insert = `INSERT INTO ${this.quoted} (${columns}) SELECT ${marks} WHERE ${POSTGRES_IN_TRANSACTION} AND ${condition}`
    return this.#write(unique ? `${insert} ON CONFLICT (${unique}) DO NOTHING` : insert, [...Object.values(row), ...conditionValues])
  }

  /** Returns null if it inserted the event, or else a column and value to find the stored one. */
  async insertEventOnce(row) {
    // Skip a repeated event before the trigger numbers it, and before ON CONFLICT can fail on a row
    // that the relay updated after the snapshot. Under SERIALIZABLE, the subquery does not run: its
    // predicate lock would abort unrelated transactions. A scheduled row may have been cancelled
    // since the snapshot, so only ON CONFLICT can tell if it exists.
    const absent = `NOT EXISTS (SELECT 1 FROM ${this.quoted} WHERE event_id = ? AND not_before IS NULL)`
    const mayBeNew = `(current_setting('transaction_isolation') = 'serializable' OR ${absent})`
    return (await this.insert(row, 'event_id', mayBeNew, [row.event_id])) ? null : ['event_id', row.event_id]
  }

  /** Deletes the event if it matches `condition`. Returns true if it did. */
  async deleteEvent(id, condition) {
    return this.#write(`DELETE FROM ${this.quoted} WHERE ${POSTGRES_IN_TRANSACTION} AND event_id = ? AND ${condition}`, [id])
  }

  async #write(statement, values) {
    if (!this.source.getTransactionStatus) throw noTransactionError()
    const [check, write] = await Promise.allSettled([this.source.query(POSTGRES_CHECK), this.query(statement, values)])
    const error = check.reason ?? write.reason
    if (error) throw error.code === NO_ACTIVE_SQL_TRANSACTION ? noTransactionError() : error
    return write.value.count > 0
  }
}

// Outside a transaction, the savepoint is discarded and releasing it fails, so ROW_COUNT() is -1.
// With autocommit off, a write after a rollback would start a transaction that the next BEGIN commits.
const MYSQL_CHECK = ['SAVEPOINT toa_outbox', 'RELEASE SAVEPOINT toa_outbox']
const MYSQL_IN_TRANSACTION = 'ROW_COUNT() = 0 AND @@autocommit'
const SERVER_STATUS_AUTOCOMMIT = 2
// The result of a lookup stays on the server, so that the write can be queued in the same tick. The
// variable is 0 if HANDLER failed, and NULL between calls.
const FOUND = '@toa_outbox_found_id'
const FOUND_ID = `nullif(${FOUND}, 0)`

class MysqlTable {
  dialect = 'mysql'
  binaryMarker = '{"\\u0000":"payload_bytes"}'
  missingColumnCode = 'ER_BAD_FIELD_ERROR'
  now = "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000)"

  constructor(source, name) {
    this.source = source
    this.quoted = name.replace(/\w+/g, '`$&`')
    this.eventIndex = `\`${name.split('.').pop()}_by_event\``
  }

  async query(statement, values = []) {
    let position = 0
    const sql = statement.replaceAll('?', () => toMysqlLiteral(values[position++]))
    const [result, fields] = await this.source.query({ sql, rowsAsArray: true })
    return { rows: result, fields, count: result.affectedRows, status: result.serverStatus }
  }

  /** Returns false for a duplicate. The row's first column must be NOT NULL. */
  async insert(row) {
    return this.#insertIf(MYSQL_IN_TRANSACTION, row)
  }

  async insertEventOnce(row) {
    // A duplicate key error keeps locks that block other inserts, so look first.
    const insert = () => this.#insertIf(`${MYSQL_IN_TRANSACTION} AND ${FOUND_ID} IS NULL`, row)
    const { id, isWritten } = await this.#findThen(row.event_id, 'true', insert)
    if (isWritten) return null
    // Prefer the primary key, because MariaDB also locks the gap before a match in another index.
    return id === undefined ? ['event_id', row.event_id] : ['id', id]
  }

  async deleteEvent(id, condition) {
    // Deleting a missing event id would lock the gap, and block other inserts.
    const statement = `DELETE FROM ${this.quoted} WHERE ${MYSQL_IN_TRANSACTION} AND id = ${FOUND_ID} AND ${condition}`
    return (await this.#findThen(id, condition, () => this.#write(statement))).isWritten
  }

  /**
   * Queues `write` with `FOUND_ID` set to the primary key of the event, if that matches `condition`.
   *
   * Under SERIALIZABLE, a SELECT of a missing id locks the gap and blocks other inserts, and no
   * variable shows the level of the current transaction. HANDLER reads lock nothing at any level.
   * The SELECT reads only if HANDLER fails, for example because the index has another name.
   */
  async #findThen(eventId, condition, write) {
    if (this.source.getConnection) throw noTransactionError()
    const attempt = (statement, values) => this.query(statement, values).catch(() => undefined)
    const [, read, , , , isWritten] = await Promise.all([
      attempt(`HANDLER ${this.quoted} OPEN AS toa_outbox`),
      attempt(`HANDLER toa_outbox READ ${this.eventIndex} = (?) WHERE (${FOUND} := IF(${condition}, id, NULL)) > 0`, [eventId]),
      this.query(`SET ${FOUND} = IF(@@error_count, 0, ${FOUND})`),
      attempt('HANDLER toa_outbox CLOSE'),
      this.query(`SELECT id FROM ${this.quoted} WHERE ${FOUND} = 0 AND event_id = ? AND ${condition} INTO ${FOUND}`, [eventId]),
      write(),
      this.query(`SET ${FOUND} = NULL`),
    ])
    return { id: read?.rows[0]?.[read.fields.findIndex(({ name }) => name === 'id')], isWritten }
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
    const queued = [...MYSQL_CHECK.map((check) => this.query(check)), this.query(statement, values)]
    const results = await Promise.allSettled(queued)
    const savepoint = results[0].value
    if (savepoint && !(savepoint.status & SERVER_STATUS_AUTOCOMMIT)) throw autocommitOffError()
    const error = results.find(({ reason }) => reason)?.reason
    if (error) throw error.code === 'ER_SP_DOES_NOT_EXIST' ? noTransactionError() : error
    return results.at(-1).value.count > 0
  }
}

/**
 * Encodes text and bytes in base64, which no character set, `sql_mode` or `queryFormat` alters.
 * Binding them on the server instead would leave prepared statements in the session.
 */
function toMysqlLiteral(value) {
  if (Buffer.isBuffer(value)) return `from_base64('${value.toString('base64')}')`
  if (typeof value !== 'string') return String(value)
  return `CONVERT(from_base64('${Buffer.from(value).toString('base64')}') USING utf8mb4)`
}

/**
 * Returns the PostgreSQL statement and its values, with non-ASCII text in base64, which the server
 * decodes. Otherwise the connection's character set could alter the text.
 */
function bindAsAscii(statement, values) {
  const decode = "convert_from(decode(?, 'base64'), 'UTF8')"
  const isEncoded = values.map((value) => typeof value === 'string' && /[^\0-\x7f]/.test(value))
  let position = 0
  return [
    statement.replaceAll('?', () => (isEncoded[position++] ? decode : '?')),
    values.map((value, index) => (isEncoded[index] ? Buffer.from(value).toString('base64') : value)),
  ]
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
  return new TypeError('The first argument must be a connection in a transaction, not a pool or an idle connection. Call this between BEGIN and COMMIT or ROLLBACK')
}

function autocommitOffError() {
  return new TypeError('The connection has autocommit off, so a write could outlive its transaction. Run SET autocommit = 1 after connecting, and use BEGIN')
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
