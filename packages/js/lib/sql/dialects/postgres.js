'use strict'

const { noTransactionError } = require('../errors')
const { placeholders, Table, updateOwnEndpoint, valueOf } = require('./table')

const JSON_COLUMNS = ['headers', 'payload']
const SETTING = "'toa_outbox.in_transaction'"

/** Matches the grants that `toa-outbox init` revokes: those that a public role holds or inherits. */
const IS_PUBLIC_GRANT = `(grantee = 0 OR grantee <> relowner AND EXISTS (SELECT FROM pg_roles
  WHERE rolname IN ('anon', 'authenticated', 'anonymous', 'web_anon') AND NOT rolsuper AND pg_has_role(oid, grantee, 'USAGE')))`

/** Results have only text columns, named c0, c1 and so on. The adapter for Prisma 8 relies on that. */
class PostgresTable extends Table {
  encoding = 'base64'
  now = '(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint)'

  // The setting ends with the transaction, so in autocommit mode the next statement does not see it.
  // An adapter's own tag also tells a savepoint from its parent.
  #tag = `'${this.adapter.transactionTag ?? 'on'}'`
  #markTransaction = `SELECT set_config(${SETTING}, ${this.#tag}, true) AS c0`
  #inTransaction = `current_setting(${SETTING}, true) = ${this.#tag}`

  addParameter = (value, parameters) => `$${parameters.push(value)}`
  decodeBytes = (parameter) => `decode(${parameter}, 'base64')`
  decodeText = (parameter) => `convert_from(${this.decodeBytes(parameter)}, 'UTF8')`

  encodeColumn(column) {
    const bytes = column === 'payload_bytes' ? column : `convert_to(${column}::text, 'UTF8')`
    return `encode(${bytes}, 'base64')`
  }

  /** Returns false if the value of column `unique` is taken. The transaction stays usable. */
  *insert(row, unique, condition = 'true', conditionValues = []) {
    const columns = Object.keys(row)
    const marks = columns.map((column) => (JSON_COLUMNS.includes(column) ? 'CAST(? AS json)' : '?'))
    const insert = `INSERT INTO ${this.quoted} (${columns}) SELECT ${marks}`
    const onConflict = unique ? ` ON CONFLICT (${unique}) DO NOTHING` : ''

    const statement = (check) => `${insert} WHERE ${check} AND ${condition}${onConflict}`
    return yield* this.#write(statement, [...Object.values(row), ...conditionValues])
  }

  /** Returns null if it inserted the event, or else a column and value to find the stored one. */
  *insertEventOnce(row) {
    // Skip a repeated event before the trigger numbers it, and before ON CONFLICT can fail on a row
    // that the relay updated after the snapshot. Under SERIALIZABLE, the subquery does not run: its
    // predicate lock would abort unrelated transactions. A scheduled row may have been cancelled
    // since the snapshot, so only ON CONFLICT can tell if it exists.
    const absent = `NOT EXISTS (SELECT 1 FROM ${this.quoted} WHERE event_id = ? AND not_before IS NULL)`
    const mayBeNew = `(current_setting('transaction_isolation') = 'serializable' OR ${absent})`

    const isInserted = yield* this.insert(row, 'event_id', mayBeNew, [row.event_id])
    return isInserted ? null : ['event_id', row.event_id]
  }

  /** Returns true if a row matched. */
  *delete(condition, values) {
    return yield* this.#write((check) => `DELETE FROM ${this.quoted} WHERE ${check} AND ${condition}`, values)
  }

  /**
   * Inserts or updates the row. Returns false if another tenant has its id.
   *
   * This takes one statement, because the caller may queue a ROLLBACK before a second one.
   */
  *saveEndpoint(row) {
    const columns = Object.keys(row)
    const insert = `INSERT INTO ${this.quoted} AS stored (${columns}) SELECT ${placeholders(columns)}`
    return yield* this.#write((check) => `${insert} WHERE ${check} ${updateOwnEndpoint(row)}`, Object.values(row))
  }

  /** Returns the column names, or none if the table does not exist. */
  *readColumns() {
    const where = `attrelid = to_regclass('${this.quoted}') AND attnum > 0 AND NOT attisdropped`
    const rows = yield* this.query(`SELECT attname::text AS c0 FROM pg_attribute WHERE ${where}`)
    return rows.flat()
  }

  *createInbox() {
    // Without the lock, concurrent CREATE TABLE IF NOT EXISTS statements can fail.
    // Default privileges can grant the table to roles that stand for anyone, as on Supabase.
    yield* this.execute(`DO $$ DECLARE holder text; BEGIN
      PERFORM pg_advisory_xact_lock(hashtext('toa-outbox inbox'));
      CREATE TABLE IF NOT EXISTS ${this.quoted} (message_key varchar(768) COLLATE "C" PRIMARY KEY, handled_at bigint NOT NULL DEFAULT ${this.now});
      CREATE INDEX IF NOT EXISTS ${this.unqualified}_handled ON ${this.quoted} (handled_at);
      FOR holder IN SELECT DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_class, aclexplode(relacl) WHERE oid = to_regclass('${this.quoted}') AND ${IS_PUBLIC_GRANT}
      LOOP
        EXECUTE 'REVOKE ALL ON ${this.quoted} FROM ' || holder;
      END LOOP;
    END $$`)
  }

  /**
   * Returns true if the statement wrote a row. Throws if there is no transaction.
   * `statement(check)` returns SQL that writes only if the condition `check` holds.
   */
  *#write(statement, values) {
    if (this.adapter.isIdleInTransaction?.()) return yield* this.writeWhileIdle(statement('true'), values)

    // `RETURNING 1` names no column, so it needs no SELECT privilege.
    const written = `${statement(this.#inTransaction)} RETURNING 1`
    const query = `WITH written AS (${written}) SELECT count(*)::text AS c0 FROM written HAVING ${this.#inTransaction}`

    const outcomes = yield* this.send([{ query: this.#markTransaction }, { query, values }])
    const [, rows] = outcomes.map(valueOf)

    const [row] = rows
    if (!row) throw noTransactionError()

    const [count] = Object.values(row)
    return count > 0
  }
}

module.exports = { PostgresTable }
