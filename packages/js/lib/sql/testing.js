'use strict'

const { splitTenant } = require('../tenant')
const { uuid7Text } = require('../uuid')
const { openAutocommitting, openTable, run } = require('./database')
const { rejectUnknownOptions } = require('./errors')
const { isInbox } = require('./inbox')

const OUTBOX_COLUMNS = ['event_id', 'msg_key', 'not_before', 'lane', 'state', 'delivery']
const COUNTER_COLUMNS = ['msg_key', 'seq', 'lane']

async function emitted(db, work, { table = 'outbox', ...rest } = {}) {
  rejectUnknownOptions('emitted', rest)

  const read = (columns, clauses) =>
    run(db, function* (adapter) {
      const outbox = yield* openAutocommitting(adapter, table)
      return yield* outbox.read(columns, clauses)
    })

  const [lastRow] = await read(['id'], 'ORDER BY id DESC LIMIT 1')
  const lastId = lastRow?.[0] ?? 0

  const start = uuid7Text()
  await work()
  const end = uuid7Text()

  const columns = ['event_id', 'name', 'msg_key', 'headers', 'not_before', 'payload', 'content_type', 'payload_bytes']
  const rows = await read(columns, `WHERE id > ${lastId} ORDER BY id`)
  return rows.map(([eventId, ...row]) => {
    const id = eventId.toString()
    // Generated ids are monotonic, so any id outside this range was chosen by the caller.
    return start < id && id < end ? toEvent(row) : { ...toEvent(row), id }
  })
}

/** Converts a row to an `EmittedEvent`. */
function toEvent([name, key, headers, notBefore, json, contentType, bytes]) {
  const event = { name: name.toString() }

  const payload = bytes ?? JSON.parse(json)
  if (payload !== null) event.payload = payload
  if (contentType) event.contentType = contentType.toString()
  if (key) event.key = key.toString()
  if (headers) Object.assign(event, splitTenant(JSON.parse(headers)))
  if (notBefore) event.notBefore = new Date(Number(notBefore))
  return event
}

async function reset(db, { table = 'outbox', inbox = 'inbox', ...rest } = {}) {
  rejectUnknownOptions('reset', rest)

  await run(db, function* (adapter) {
    const events = yield* openAutocommitting(adapter, table)
    const records = yield* openTable(adapter, inbox)
    // These names may be longer than `openTable` allows.
    const counters = new events.constructor(adapter, `${table}_keys`)
    const deliveries = new events.constructor(adapter, `${table}_deliveries`)

    // A copy of an outbox, such as an archive, has no deliveries table.
    const isOutbox = (yield* hasColumns(events, OUTBOX_COLUMNS)) && (yield* deliveries.readColumns()).length > 0
    if (!isOutbox) {
      throw new Error(`Cannot reset ${table}: it is not an outbox. Check the name and the database`)
    }

    const tables = [events]
    if (yield* hasColumns(counters, COUNTER_COLUMNS)) tables.push(counters)
    if (isInbox(yield* records.readColumns())) tables.push(records)

    // TRUNCATE would commit on MySQL. The schema deletes the deliveries with their events.
    for (const { quoted } of tables) yield* events.execute(`DELETE FROM ${quoted}`)
  })
}

function* hasColumns(table, names) {
  const columns = yield* table.readColumns()
  return names.every((name) => columns.includes(name))
}

module.exports = { emitted, reset }
