'use strict'

const { noTransactionError, unwrapError } = require('../errors')
const { Table, valueOf } = require('./table')

const BAD_NULL = '1048'
const DUPLICATE_ENTRY = '1062'
const NO_SUCH_TABLE = '1146'
const UNSUPPORTED_PREPARED_STATEMENT = '1295'
const NO_SUCH_SAVEPOINT = '1305'

// Outside a transaction, the savepoint is discarded and releasing it fails, so ROW_COUNT() is -1.
// With autocommit off, a write after a rollback would start a transaction that the next BEGIN commits.
const CHECK = [{ execute: 'SAVEPOINT toa_outbox' }, { execute: 'RELEASE SAVEPOINT toa_outbox' }]
const IN_TRANSACTION = 'ROW_COUNT() = 0 AND @@autocommit'

// The result of a lookup stays on the server, so that the write can be sent in the same tick. The
// variable is 0 if HANDLER was not used or failed, and NULL between calls.
const FOUND = '@toa_outbox_found_id'
const FOUND_ID = `nullif(${FOUND}, 0)`

class MysqlTable extends Table {
  encoding = 'base64'
  now = "(timestampdiff(MICROSECOND, '1970-01-01', utc_timestamp(3)) DIV 1000)"

  // Binding on the server would leave prepared statements in the session.
  addParameter = (value) => `'${value}'`
  decodeBytes = (parameter) => `from_base64(${parameter})`
  decodeText = (parameter) => `CONVERT(from_base64(${parameter}) USING utf8mb4)`
  encodeColumn = (column) => `to_base64(${column})`

  constructor(adapter, name) {
    super(adapter, name, '`')
  }

  *requireAutocommit() {
    const [[autocommit]] = yield* this.query('SELECT @@autocommit + 0 AS c0')
    if (!Number(autocommit)) throw autocommitOffError()
  }

  /** Returns false for a duplicate. The row's first column must be NOT NULL. */
  *insert(row) {
    const outcome = insertOutcome(row, checked(yield* this.send([...CHECK, this.#insertIf(IN_TRANSACTION, row)])))
    if (outcome === 'skipped') throw autocommitOffError()
    return outcome === 'inserted'
  }

  *insertEventOnce(row) {
    // A duplicate key error keeps locks that block other inserts, so look first.
    const insert = this.#insertIf(`${IN_TRANSACTION} AND ${FOUND_ID} IS NULL`, row)
    const { id, write } = yield* this.#findThen(row.event_id, 'true', insert)
    if (insertOutcome(row, write) === 'inserted') return null

    // Prefer the primary key, because MariaDB also locks the gap before a match in another index.
    return id ? ['id', id] : ['event_id', row.event_id]
  }

  *deleteEvent(id, condition) {
    // Deleting a missing event id would lock the gap, and block other inserts.
    const execute = `DELETE FROM ${this.quoted} WHERE ${IN_TRANSACTION} AND id = ${FOUND_ID} AND ${condition}`
    return valueOf((yield* this.#findThen(id, condition, { execute })).write) > 0
  }

  *readEvent(columns, key, value) {
    const read = (lock) => this.read([...columns, 'not_before'], `WHERE ${key} = ? ${lock}`, [value])
    let [row] = yield* read('')

    // Only a locking read sees an insert or a cancellation after the transaction's snapshot.
    if (row?.at(-1) !== null) [row] = yield* read('LOCK IN SHARE MODE')
    return row?.slice(0, -1)
  }

  *readColumns() {
    try {
      return (yield* this.query(`SHOW COLUMNS FROM ${this.quoted}`)).map(([name]) => String(name))
    } catch (error) {
      if (unwrapError(error).code !== NO_SUCH_TABLE) throw error
      return []
    }
  }

  *createInbox() {
    const [, { reason }] = yield* this.send(CHECK)
    if (!reason) throw new Error('Cannot create the inbox in a transaction, which MySQL would commit. Call Inbox.open first')
    if (!this.adapter.isRoot && unwrapError(reason).code !== NO_SUCH_SAVEPOINT) throw explain(reason)

    yield* this.execute(`CREATE TABLE IF NOT EXISTS ${this.quoted} (
      message_key varchar(768) PRIMARY KEY, handled_at bigint NOT NULL DEFAULT ${this.now}, KEY ${this.unqualified}_handled (handled_at)
    ) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */`)
  }

  /**
   * Sends `write` with `FOUND_ID` set to the primary key of the event, if that matches `condition`.
   *
   * Under SERIALIZABLE, a SELECT of a missing id locks the gap and blocks other inserts, and no
   * variable shows the level of the current transaction. HANDLER reads lock nothing at any level.
   * The SELECT reads only if HANDLER fails, for example because the index has another name.
   */
  *#findThen(eventId, condition, write) {
    // The WHERE clause is never true, because only its assignment is needed.
    const handler = [
      { execute: `HANDLER ${this.quoted} OPEN AS toa_outbox` },
      { query: `HANDLER toa_outbox READ \`${this.unqualified}_by_event\` = (?) WHERE (${FOUND} := IF(${condition}, id, NULL)) < 0`, values: [eventId] },
      { execute: `SET ${FOUND} = IF(@@error_count, 0, ${FOUND})` },
      { execute: 'HANDLER toa_outbox CLOSE' },
    ]
    // A handler that is never closed outlives the transaction, and blocks DDL.
    const lookup = this.adapter.isInterruptible ? [{ execute: `SET ${FOUND} = 0` }] : [{ execute: `SET ${FOUND} = NULL` }, ...handler]

    const outcomes = yield* this.send([
      ...lookup,
      { execute: `SELECT id FROM ${this.quoted} WHERE ${FOUND} = 0 AND event_id = ? AND ${condition} INTO ${FOUND}`, values: [eventId] },
      ...CHECK,
      write,
      { query: `SELECT @@autocommit + 0 AS c0, CAST(${FOUND} AS signed) AS c1` },
      { execute: `SET ${FOUND} = NULL` },
    ])

    const [select, savepoint, release, written, found] = outcomes.slice(lookup.length)
    checked([savepoint, release, written])
    valueOf(select)

    const [autocommit, id] = Object.values(valueOf(found)[0]).map(Number)
    if (!autocommit) throw autocommitOffError()
    return { id, write: written }
  }

  #insertIf(condition, row) {
    const columns = Object.keys(row)
    // A NULL in the first column fails the insert, and a NULL key keeps the trigger from locking.
    const marks = columns.map((column, index) => (index === 0 || column === 'msg_key' ? `IF(${condition}, ?, NULL)` : '?'))
    return { execute: `INSERT INTO ${this.quoted} (${columns}) VALUES (${marks})`, values: Object.values(row) }
  }
}

/** Throws if `CHECK` failed. Returns the outcome of the write after it. */
function checked([savepoint, release, write]) {
  const error = savepoint.reason ?? release.reason
  if (error) throw explain(error)
  return write
}

function insertOutcome(row, { reason }) {
  if (!reason) return 'inserted'
  const { code, message } = unwrapError(reason)

  if (code === DUPLICATE_ENTRY) return 'duplicate'
  if (code === BAD_NULL && message.includes(`'${Object.keys(row)[0]}'`)) return 'skipped'
  throw reason
}

function explain(error) {
  const { code } = unwrapError(error)
  if (code === NO_SUCH_SAVEPOINT) return noTransactionError()
  if (code !== UNSUPPORTED_PREPARED_STATEMENT) return error

  const remedy = 'With Prisma, use new PrismaMariaDb(config, { useTextProtocol: true })'
  return new TypeError(`Cannot check the transaction, because MySQL does not accept SAVEPOINT as a prepared statement. ${remedy}`, { cause: error })
}

function autocommitOffError() {
  return new TypeError('The connection has autocommit off, so a write could outlive its transaction. Run SET autocommit = 1 after connecting, and use BEGIN')
}

module.exports = { MysqlTable }
