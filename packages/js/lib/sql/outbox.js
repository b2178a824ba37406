'use strict'

const { createHash } = require('node:crypto')
const { isDeepStrictEqual } = require('node:util')
const {
  buildMessage,
  describe,
  formatKey,
  invalidArgument,
  isShortString,
  rejectBytes,
  validateBinary,
  validateHeaders,
  validateNotBefore,
} = require('../event')
const { IdTaken } = require('../outbox')
const { tenantOf, withTenant } = require('../tenant')
const { withTrace } = require('../trace')
const { uuid7Text } = require('../uuid')
const { isStorable, openTable, runInTransaction } = require('./database')
const { rejectUnknownOptions } = require('./errors')
const { encode } = require('./json')

const MAX_BYTES = 16 << 20
const MAX_IDENTIFIER_BYTES = 255

function emit(tx, event = {}, { table = 'outbox', integrity = false, ...rest } = {}) {
  return runInTransaction(tx, emitEvent, event, { table, integrity, rest })
}

function* emitEvent(adapter, event, { table, integrity, rest }) {
  rejectUnknownOptions('emit', rest)
  const row = buildRow(event, integrity)
  validateSize(row)

  const outbox = yield* openTable(adapter, table)
  return yield* writeEvent(outbox, row, event.id != null)
}

/** Inserts the row unless the same event is stored, and returns its id. Throws `IdTaken` for another. */
function* writeEvent(outbox, row, hasOwnId) {
  const duplicate = yield* insertEvent(outbox, row, hasOwnId)
  if (!duplicate) return row.event_id

  const payloadColumns = row.payload_bytes ? ['content_type', 'payload_bytes'] : ['payload']
  const columns = ['name', 'msg_key', 'headers', ...payloadColumns]
  const stored = yield* outbox.readEvent(columns, ...duplicate)
  if (!stored) {
    // Inserting again is not safe, because the caller may have queued a ROLLBACK in the meantime.
    throw new Error(`Cannot emit event: the event with id ${row.event_id} was deleted concurrently. Retry the transaction`)
  }

  const isSame = (column, index) => isDeepStrictEqual(canonical(column, stored[index]), canonical(column, row[column]))
  if (!columns.every(isSame)) throw new IdTaken(row.event_id)
  return row.event_id
}

/** Returns null if it inserted the row, or else a column and value to find the stored one. */
function* insertEvent(outbox, row, hasOwnId) {
  if (hasOwnId) return yield* outbox.insertEventOnce(row)

  const isInserted = yield* outbox.insert(row)
  return isInserted ? null : ['event_id', row.event_id]
}

function cancel(tx, id, { table = 'outbox', ...rest } = {}) {
  return runInTransaction(tx, function* (adapter) {
    rejectUnknownOptions('cancel', rest)
    validateIdentifier(id, 'The event id')

    const outbox = yield* openTable(adapter, table)
    // State 0 is a new row. `+ 0` rules out the indexes on state.
    const isDeleted = yield* outbox.deleteEvent(id, `state + 0 = 0 AND not_before > ${outbox.now}`)
    return isDeleted ? 'cancelled' : 'may-be-delivered'
  })
}

/** Returns the form in which a column's text or bytes are compared. Of the headers, only the tenant counts. */
function canonical(column, value) {
  if (value === null) return null
  if (column === 'headers') return tenantOf(JSON.parse(value.toString()))
  return column === 'payload' ? { json: JSON.parse(value.toString()) } : Buffer.from(value)
}

function buildRow({ name, payload, contentType, key, tenant, headers, id, notBefore, ...rest }, integrity) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw invalidArgument(`unknown field ${unknown}`)

  const message = buildMessage(name, payload)
  if (!isStorable(name)) throw invalidArgument('name contains NUL or a lone surrogate')

  const allHeaders = withTenant(withTrace(validateHeaders(headers)), tenant)
  // The digest covers these columns in this order.
  const row = {
    name,
    msg_key: key == null ? null : validateIdentifier(formatKey(key) ?? key, 'A non-integer key'),
    headers: Object.keys(allHeaders).length ? encode(allHeaders, 'headers') : null,
  }
  Object.assign(row, encodePayload(message.payload, contentType))

  row.digest = integrity ? digest(Object.values(row)) : null
  row.not_before = notBefore == null ? null : validateNotBefore(notBefore).getTime()
  row.event_id = id == null ? uuid7Text() : validateIdentifier(id, 'The event id')
  return row
}

function validateSize({ payload, headers, payload_bytes: bytes }) {
  const sum = (measure) => measure(payload ?? '') + measure(headers ?? '') + measure(bytes ?? '')
  // Counting bytes scans the text. A UTF-16 code unit takes at most three.
  if (sum((part) => 3 * part.length) > MAX_BYTES && sum(Buffer.byteLength) > MAX_BYTES) {
    throw invalidArgument('payload and headers are larger than 16 MiB. Store the data elsewhere, and emit its id')
  }
}

function encodePayload(payload, contentType) {
  if (contentType != null) return { content_type: contentType, payload_bytes: validateBinary(payload, contentType) }

  rejectBytes(payload)
  return { payload: encode(payload, 'payload') }
}

function digest([first, ...others]) {
  const hash = createHash('sha256').update(first)
  for (const value of others) hash.update('\n').update(value ?? '')
  return hash.digest('hex')
}

function validateIdentifier(value, subject) {
  if (isShortString(value, MAX_IDENTIFIER_BYTES) && isStorable(value)) return value

  const rule = `a string of 1 to ${MAX_IDENTIFIER_BYTES} bytes without NUL or lone surrogates`
  throw new TypeError(`${subject} must be ${rule}, but is ${describe(value)}`)
}

module.exports = { cancel, emit }
