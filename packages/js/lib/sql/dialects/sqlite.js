'use strict'

const { noTransactionError, unwrapError } = require('../errors')
const { placeholders, Table, updateOwnEndpoint, valueOf } = require('./table')

// SQLite has no function that reports a transaction. If this succeeds, there was none, and the write
// after it is in a transaction that we roll back.
const CHECK = { execute: 'BEGIN /* toa-outbox expects this to fail */' }

class SqliteTable extends Table {
  encoding = 'hex'
  now = "(CAST(round((julianday('now') - 2440587.5) * 86400000) AS integer))"

  decodeBytes = (parameter) => `unhex(${parameter})`
  decodeText = (parameter) => `CAST(unhex(${parameter}) AS text)`
  encodeColumn = (column) => `iif(${column} IS NULL, NULL, hex(${column}))`

  constructor(adapter, name) {
    if (name.includes('.')) throw new TypeError(`table must be without a schema on SQLite, but is '${name}'`)
    super(adapter, name)
  }

  addParameter(value, parameters) {
    parameters.push(value)
    return '?'
  }

  *insert(row, unique) {
    const columns = Object.keys(row)
    const insert = `INSERT INTO ${this.quoted} (${columns}) VALUES (${placeholders(columns)})`

    const statement = unique ? `${insert} ON CONFLICT (${unique}) DO NOTHING` : insert
    return yield* this.#write(statement, Object.values(row))
  }

  *insertEventOnce(row) {
    const isInserted = yield* this.insert(row, 'event_id')
    return isInserted ? null : ['event_id', row.event_id]
  }

  *delete(condition, values) {
    return yield* this.#write(`DELETE FROM ${this.quoted} WHERE ${condition}`, values)
  }

  *saveEndpoint(row) {
    const columns = Object.keys(row)
    const insert = `INSERT INTO ${this.quoted} AS stored (${columns}) VALUES (${placeholders(columns)})`
    return yield* this.#write(`${insert} ${updateOwnEndpoint(row)}`, Object.values(row))
  }

  *readColumns() {
    const rows = yield* this.query(`SELECT name FROM pragma_table_info('${this.unqualified}')`)
    return rows.flat()
  }

  *createInbox() {
    const columns = `message_key text PRIMARY KEY, handled_at integer NOT NULL DEFAULT ${this.now}`
    yield* this.execute(`CREATE TABLE IF NOT EXISTS ${this.quoted} (${columns}) STRICT, WITHOUT ROWID`)
    yield* this.execute(`CREATE INDEX IF NOT EXISTS ${this.unqualified}_handled ON ${this.quoted} (handled_at)`)
  }

  /** Returns true if the statement wrote a row. Throws if there is no transaction. */
  *#write(execute, values) {
    if (this.adapter.isIdleInTransaction?.()) return yield* this.writeWhileIdle(execute, values)

    const [check, write] = yield* this.send([CHECK, { execute, values }])

    if (!check.reason) {
      yield* this.send([{ execute: 'ROLLBACK' }])
      throw noTransactionError()
    }
    if (!unwrapError(check.reason).message.includes('within a transaction')) throw check.reason

    return valueOf(write) > 0
  }
}

module.exports = { SqliteTable }
