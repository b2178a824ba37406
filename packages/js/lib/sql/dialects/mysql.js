'use strict'

const { noTransactionError, unwrapError } = require('../errors')
const { mutableColumns, Table, valueOf } = require('./table')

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
  // A table that was created by hand may have the default collation, which ignores case.
  equals = (column) => `${column} = CAST(? AS binary)`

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
    const outcomes = yield* this.send([...CHECK, this.#insertIf(IN_TRANSACTION, row)])
    const outcome = insertOutcome(row, checked(outcomes))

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
    const { write } = yield* this.#findThen(id, condition, { execute })
    return valueOf(write) > 0
  }

  *delete(condition, values) {
    const execute = `DELETE FROM ${this.quoted} WHERE ${IN_TRANSACTION} AND ${condition}`
    const outcomes = yield* this.send([...CHECK, { execute, values }])

    const isDeleted = valueOf(checked(outcomes)) > 0
    if (!isDeleted) yield* this.requireAutocommit()
    return isDeleted
  }

  *saveEndpoint(row) {
    const { execute, values } = this.#insertIf(IN_TRANSACTION, row)
    const columns = mutableColumns(row)
    const isOwn = `${this.equals('id')} AND ${this.equals('tenant')}`
    const updates = columns.map((column) => `${column} = IF(${isOwn}, ?, ${column})`)
    const updateValues = columns.flatMap((column) => [row.id, row.tenant, row[column]])

    // With CLIENT_FOUND_ROWS, the row count does not tell an insert from an unchanged row.
    const outcomes = yield* this.send([
      ...CHECK,
      { execute: `${execute} ON DUPLICATE KEY UPDATE ${updates}`, values: [...values, ...updateValues] },
      { query: `SELECT 1 AS c0 FROM ${this.quoted} WHERE ${isOwn} AND ${this.equals('revision')}`, values: [row.id, row.tenant, row.revision] },
    ])

    if (insertOutcome(row, checked(outcomes)) === 'skipped') throw autocommitOffError()
    return valueOf(outcomes.at(-1)).length > 0
  }

  *readEvent(columns, key, value) {
    const read = (lock) => this.read([...columns, 'not_before'], `WHERE ${key} = ? ${lock}`, [value])

    let [row] = yield* read('')
    // Only a locking read sees an insert or a cancellation after the transaction's snapshot.
    const isMissingOrScheduled = row?.at(-1) !== null
    if (isMissingOrScheduled) [row] = yield* read('LOCK IN SHARE MODE')
    return row?.slice(0, -1)
  }

  *readColumns() {
    try {
      const rows = yield* this.query(`SHOW COLUMNS FROM ${this.quoted}`)
      return rows.map(([name]) => String(name))
    } catch (error) {
      if (unwrapError(error).code !== NO_SUCH_TABLE) throw error
      return []
    }
  }

  *createInbox() {
    // Releasing the savepoint succeeds only in a transaction.
    const [, { reason }] = yield* this.send(CHECK)
    if (!reason) throw new Error('Cannot create the inbox in a transaction, which MySQL would commit. Call Inbox.open first')
    if (!this.adapter.isRoot && unwrapError(reason).code !== NO_SUCH_SAVEPOINT) throw explain(reason)

    yield* this.execute(`CREATE TABLE IF NOT EXISTS ${this.quoted} (
      message_key varchar(768) PRIMARY KEY, handled_at bigint NOT NULL DEFAULT ${this.now}, KEY ${this.unqualified}_handled (handled_at)
    ) ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */`)
  }

  /**
   * Sends `write` with `FOUND_ID` set to the primary key of the event, if that matches `condition`.
   * Returns that `id`, or 0 if there is none, and the outcome of the `write`.
   */
  *#findThen(eventId, condition, write) {
    const lookup = this.#lookUpWithoutLocks(eventId, condition)
    // This reads only if HANDLER was not used or failed, for example because the index has another name.
    const fallback = `SELECT id FROM ${this.quoted} WHERE ${FOUND} = 0 AND event_id = ? AND ${condition} INTO ${FOUND}`

    const outcomes = yield* this.send([
      ...lookup,
      { execute: fallback, values: [eventId] },
      ...CHECK,
      write,
      { query: `SELECT @@autocommit + 0 AS c0, CAST(${FOUND} AS signed) AS c1` },
      { execute: `SET ${FOUND} = NULL` },
    ])

    const [select, savepoint, release, written, found] = outcomes.slice(lookup.length)
    checked([savepoint, release, written])
    valueOf(select) // throws if it failed

    const [row] = valueOf(found)
    const [autocommit, id] = Object.values(row).map(Number)
    if (!autocommit) throw autocommitOffError()
    return { id, write: written }
  }

  /**
   * Returns the statements that set `FOUND`.
   *
   * Under SERIALIZABLE, a SELECT of a missing id locks the gap and blocks other inserts, and no
   * variable shows the level of the current transaction. HANDLER reads lock nothing at any level.
   */
  #lookUpWithoutLocks(eventId, condition) {
    // A handler that is never closed outlives the transaction, and blocks DDL.
    if (this.adapter.isInterruptible) return [{ execute: `SET ${FOUND} = 0` }]

    // This is never true, because only its assignment is needed.
    const assignment = `(${FOUND} := IF(${condition}, id, NULL)) < 0`
    return [
      { execute: `SET ${FOUND} = NULL` },
      { execute: `HANDLER ${this.quoted} OPEN AS toa_outbox` },
      { query: `HANDLER toa_outbox READ \`${this.unqualified}_by_event\` = (?) WHERE ${assignment}`, values: [eventId] },
      { execute: `SET ${FOUND} = IF(@@error_count, 0, ${FOUND})` },
      { execute: 'HANDLER toa_outbox CLOSE' },
    ]
  }

  #insertIf(condition, row) {
    const columns = Object.keys(row)
    // A NULL in the first column fails the insert, and a NULL key keeps the trigger from locking.
    const isConditional = (column, index) => index === 0 || column === 'msg_key'
    const marks = columns.map((column, index) => (isConditional(column, index) ? `IF(${condition}, ?, NULL)` : '?'))

    return { execute: `INSERT INTO ${this.quoted} (${columns}) VALUES (${marks})`, values: Object.values(row) }
  }
}

/** Throws if `CHECK` failed. Returns the outcome of the write after it. */
function checked([savepoint, release, write]) {
  const error = savepoint.reason ?? release.reason
  if (error) throw explain(error)
  return write
}

/** Returns 'inserted', 'duplicate', or 'skipped' if the condition of `#insertIf` was false. */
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

  const problem = 'Cannot check the transaction, because MySQL does not accept SAVEPOINT as a prepared statement'
  const remedy = 'With Prisma, use new PrismaMariaDb(config, { useTextProtocol: true })'
  return new TypeError(`${problem}. ${remedy}`, { cause: error })
}

function autocommitOffError() {
  return new TypeError(
    'The connection has autocommit off, so a write could outlive its transaction. ' +
      'Run SET autocommit = 1 after connecting, and use BEGIN'
  )
}

module.exports = { MysqlTable }
