'use strict'

const { recordId } = require('../inbox')
const { isStorable, openTable, rejectUnknownOptions } = require('./database')

const MAX_KEY_BYTES = 768
const MS_PER_DAY = 86_400_000
const SERVER_STATUS_IN_TRANS = 1

class Inbox {
  constructor(table) {
    this.table = table
  }

  static async open(source, { table = 'inbox', ...rest } = {}) {
    rejectUnknownOptions('Inbox.open', rest)
    const inbox = openTable(source, table)
    const columns = await readColumns(inbox)
    if (!columns.length) {
      await create(inbox, `${table.split('.').pop()}_handled`)
    } else if (columns.sort().join() !== 'handled_at,message_key') {
      throw new Error(`Table ${table} cannot be the inbox because it has other columns. Choose another name: Inbox.open(pool, { table: 'handled' })`)
    }
    return new Inbox(table)
  }

  async claim(connection, consumer, message) {
    const key = recordId(consumer, message)
    if (!isStorable(key) || Buffer.byteLength(key) > MAX_KEY_BYTES) {
      throw new TypeError(`The inbox key must be at most ${MAX_KEY_BYTES} bytes, without NUL or lone surrogates`)
    }
    return openTable(connection, this.table).insert({ message_key: key }, 'message_key')
  }

  async prune(source, { keepDays = 30, ...rest } = {}) {
    rejectUnknownOptions('Inbox.prune', rest)
    if (!Number.isFinite(keepDays) || keepDays < 1) throw new TypeError(`keepDays must be finite and at least 1, got ${keepDays}`)
    const inbox = openTable(source, this.table)
    // The subquery is evaluated once, which lets PostgreSQL use the index.
    const cutoff = `(SELECT ${inbox.now} - ${Math.round(keepDays * MS_PER_DAY)})`
    return (await inbox.query(`DELETE FROM ${inbox.quoted} WHERE handled_at < ${cutoff}`)).count
  }
}

async function readColumns(inbox) {
  const statements = {
    postgres: `SELECT attname FROM pg_attribute WHERE attrelid = to_regclass('${inbox.quoted}') AND attnum > 0 AND NOT attisdropped`,
    mysql: `SHOW COLUMNS FROM ${inbox.quoted}`,
  }
  try {
    return (await inbox.query(statements[inbox.dialect])).rows.map(([name]) => name)
  } catch (error) {
    if (error.code !== 'ER_NO_SUCH_TABLE') throw error
    return []
  }
}

async function create(inbox, index) {
  const handledAt = `handled_at bigint NOT NULL DEFAULT ${inbox.now}`
  if (inbox.dialect === 'postgres') {
    // Without the lock, concurrent CREATE TABLE IF NOT EXISTS statements can fail.
    return inbox.query(`DO $$ BEGIN
      PERFORM pg_advisory_xact_lock(hashtext('toa-outbox inbox'));
      CREATE TABLE IF NOT EXISTS ${inbox.quoted} (message_key varchar(768) COLLATE "C" PRIMARY KEY, ${handledAt});
      CREATE INDEX IF NOT EXISTS ${index} ON ${inbox.quoted} (handled_at);
    END $$`)
  }
  if ((await inbox.query('DO 0')).status & SERVER_STATUS_IN_TRANS) {
    throw new Error('Cannot create the inbox in a transaction, which MySQL would commit. Call Inbox.open first')
  }
  return inbox.query(`CREATE TABLE IF NOT EXISTS ${inbox.quoted} (message_key varchar(768) PRIMARY KEY, ${handledAt}, KEY ${index} (handled_at))
    ENGINE InnoDB /*!80017 COLLATE utf8mb4_0900_bin */ /*M! COLLATE utf8mb4_nopad_bin */`)
}

module.exports = { Inbox }
