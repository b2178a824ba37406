'use strict'

const { recordId } = require('../identity')
const { isStorable, openAutocommitting, openTable, run, runInTransaction } = require('./database')
const { rejectUnknownOptions } = require('./errors')

const MAX_KEY_BYTES = 768
const MS_PER_DAY = 86_400_000

class Inbox {
  constructor(table) {
    this.table = table
  }

  static async open(db, { table = 'inbox', ...rest } = {}) {
    rejectUnknownOptions('Inbox.open', rest)

    await run(db, function* (adapter) {
      const inbox = yield* openAutocommitting(adapter, table)
      if (adapter.requirePrivateParts) yield adapter.requirePrivateParts()

      const columns = yield* inbox.readColumns()
      if (!columns.length) {
        yield* inbox.createInbox()
      } else if (!isInbox(columns)) {
        throw new Error(
          `Table ${table} cannot be the inbox because it has other columns. ` +
            "Choose another name: Inbox.open(db, { table: 'handled' })"
        )
      }
    })

    return new Inbox(table)
  }

  claim(tx, consumer, message) {
    return runInTransaction(tx, claimMessage, this.table, consumer, message)
  }

  async prune(db, { keepDays = 30, ...rest } = {}) {
    rejectUnknownOptions('Inbox.prune', rest)
    if (!Number.isFinite(keepDays) || keepDays < 1) {
      throw new TypeError(`keepDays must be finite and at least 1, got ${keepDays}`)
    }

    const { table } = this
    return run(db, function* (adapter) {
      const inbox = yield* openAutocommitting(adapter, table)
      // The subquery is evaluated once, which lets PostgreSQL use the index.
      const cutoff = `(SELECT ${inbox.now} - ${Math.round(keepDays * MS_PER_DAY)})`
      return yield* inbox.execute(`DELETE FROM ${inbox.quoted} WHERE handled_at < ${cutoff}`)
    })
  }
}

function* claimMessage(adapter, table, consumer, message) {
  const key = recordId(consumer, message)
  if (!isStorable(key) || Buffer.byteLength(key) > MAX_KEY_BYTES) {
    throw new TypeError(`The inbox key must be at most ${MAX_KEY_BYTES} bytes, without NUL or lone surrogates`)
  }

  const inbox = yield* openTable(adapter, table)
  return yield* inbox.insert({ message_key: key }, 'message_key')
}

function isInbox(columns) {
  return [...columns].sort().join() === 'handled_at,message_key'
}

module.exports = { Inbox, isInbox }
