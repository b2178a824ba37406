'use strict'

// What the dialects share. Statements use `?` placeholders, and methods are steps of an operation.
//
// Each write is paired with a transaction check that the database runs just before it. A library's
// own status is stale while a ROLLBACK is queued, as when another promise in a `Promise.all` rejects,
// and after the database has rolled back on its own. The check and the write are sent in the same
// tick, so that no statement can get in between.
//
// The check is not needed if the database has reported a transaction, and nothing has been sent or
// queued since. An adapter that can tell has `isIdleInTransaction` and `executeInTransaction`.
//
// Text and bytes travel in both directions as base64 or hex, which no character set, type parser or
// placeholder syntax alters. An adapter that needs no such protection has `toParameter`.

/**
 * A dialect defines `encoding` and `now`; the SQL fragments `addParameter`,
 * `decodeText`, `decodeBytes` and `encodeColumn`; and the steps `insert`, `insertEventOnce`,
 * `delete`, `saveEndpoint`, `readColumns` and `createInbox`, which PostgresTable documents.
 */
class Table {
  /** Returns the condition that a text column is exactly one value. */
  equals = (column) => `${column} = ?`

  constructor(adapter, name, quote = '"') {
    this.adapter = adapter
    this.quoted = quote + name.replace('.', `${quote}.${quote}`) + quote
    this.unqualified = name.slice(name.indexOf('.') + 1)
  }

  /** Throws if a statement would begin a transaction that nothing ends. Only MySQL has such a mode. */
  *requireAutocommit() {}

  /** Returns the rows as arrays. Plugins may rename columns, but they keep their order. */
  *query(statement, values) {
    const [rows] = yield* this.send([{ query: statement, values }])
    return valueOf(rows).map(Object.values)
  }

  /** Returns the number of affected rows. */
  *execute(statement, values) {
    const [count] = yield* this.send([{ execute: statement, values }])
    return valueOf(count)
  }

  /** Returns true if the statement wrote a row. Call it only while `adapter.isIdleInTransaction()`. */
  *writeWhileIdle(statement, values) {
    const count = yield this.adapter.executeInTransaction(...this.#bind(statement, values))
    return valueOf({ value: count }) > 0
  }

  /** Returns the columns of the rows that match `clauses`, each as a Buffer or null. */
  *read(columns, clauses, values) {
    const list = columns.map((column, index) => `${this.encodeColumn(column)} AS c${index}`)
    const rows = yield* this.query(`SELECT ${list} FROM ${this.quoted} ${clauses}`, values)

    const decode = (value) => (value === null ? null : Buffer.from(String(value), this.encoding))
    return rows.map((row) => row.map(decode))
  }

  /** Returns the columns of the event whose `key` column has this value, if there is one. */
  *readEvent(columns, key, value) {
    const [row] = yield* this.read(columns, `WHERE ${key} = ?`, [value])
    return row
  }

  /** Deletes the event if it matches `condition`. Returns true if it did. */
  *deleteEvent(id, condition) {
    return yield* this.delete(`event_id = ? AND ${condition}`, [id])
  }

  /** Sends the statements in one tick. Returns their outcomes like `Promise.allSettled`. */
  *send(statements) {
    const calls = statements.map(({ query, execute, values = [] }) => {
      const bound = this.#bind(query ?? execute, values)
      return () => (query ? this.adapter.query(...bound) : this.adapter.execute(...bound))
    })

    if (this.adapter.isSync) return yield calls.map(settle)
    // `async` turns an error that a call throws into a rejection.
    return yield Promise.allSettled(calls.map(async (call) => call()))
  }

  /** Returns the SQL and its parameters. Numbers, booleans and nulls are inlined, and text and bytes encoded. */
  #bind(statement, values) {
    if (this.adapter.toParameter) return [statement, values.map(this.adapter.toParameter)]

    const parameters = []
    let position = 0

    const sql = statement.replaceAll('?', () => {
      const value = values[position++]
      if (value === null || typeof value === 'number' || typeof value === 'boolean') return String(value)

      const parameter = this.addParameter(Buffer.from(value).toString(this.encoding), parameters)
      return typeof value === 'string' ? this.decodeText(parameter) : this.decodeBytes(parameter)
    })

    return [sql, parameters]
  }
}

function settle(call) {
  try {
    return { value: call() }
  } catch (reason) {
    return { reason }
  }
}

/** Returns the value of a statement's outcome, or throws its error. */
function valueOf({ value, reason }) {
  if (reason) throw reason
  // Reading a missing count as 0 would make a claim drop its message as a duplicate.
  if (Array.isArray(value) || Number.isInteger(value)) return value

  throw new TypeError(
    'Cannot read the result of a statement: expected rows or a row count. ' +
      'Check your adapter, or any hook that transforms raw results'
  )
}

function placeholders(columns) {
  return '?' + ',?'.repeat(columns.length - 1)
}

/** Returns the columns that saving an endpoint may change. */
function mutableColumns(row) {
  return Object.keys(row).filter((column) => column !== 'id' && column !== 'tenant')
}

/** Returns the clause that updates an endpoint of the same tenant, in a table with the alias `stored`. */
function updateOwnEndpoint(row) {
  const updates = mutableColumns(row).map((column) => `${column} = excluded.${column}`)
  return `ON CONFLICT (id) DO UPDATE SET ${updates} WHERE stored.tenant = excluded.tenant`
}

module.exports = { mutableColumns, placeholders, Table, updateOwnEndpoint, valueOf }
