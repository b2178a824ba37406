'use strict'

const { createHash } = require('node:crypto')
const { isDeepStrictEqual, types } = require('node:util')
const { buildMessage, describe, formatKey, invalidArgument, isShortString, validateHeaders, validateNotBefore } = require('../event')
const { IdTaken } = require('../outbox')
const { withTrace } = require('../trace')
const { uuid7 } = require('../uuid')
const { isStorable, openTable, rejectUnknownOptions } = require('./database')

const MAX_DEPTH = 100
const MAX_IDENTIFIER_BYTES = 255

async function emit(connection, event = {}, { table = 'outbox', integrity = false, ...rest } = {}) {
  rejectUnknownOptions('emit', rest)
  const outbox = openTable(connection, table)
  const row = buildRow(event, integrity)
  let duplicate = null
  if (event.id != null) duplicate = await outbox.insertEventOnce(row)
  else if (!(await outbox.insert(row))) duplicate = ['event_id', row.event_id]
  if (!duplicate) return row.event_id
  const stored = await readEvent(outbox, ...duplicate)
  // Inserting again is not safe, because the caller may have queued a ROLLBACK in the meantime.
  if (!stored) throw new Error(`Cannot emit event: the event with id ${row.event_id} was deleted concurrently. Retry the transaction`)
  if (isDeepStrictEqual(stored, [row.name, row.msg_key, JSON.parse(row.payload)])) return row.event_id
  throw new IdTaken(row.event_id)
}

async function cancel(connection, id, { table = 'outbox', ...rest } = {}) {
  rejectUnknownOptions('cancel', rest)
  validateIdentifier(id, 'The event id')
  const outbox = openTable(connection, table)
  // `+ 0` rules out the indexes on state.
  const isDeleted = await outbox.deleteEvent(id, `state + 0 = 0 AND not_before > ${outbox.now}`)
  return isDeleted ? 'cancelled' : 'may-be-delivered'
}

async function readEvent(outbox, column, value) {
  const isMysql = outbox.dialect === 'mysql'
  // Read bytes, which the connection's character set cannot alter.
  const toBytes = (name) => (isMysql ? `CAST(${name} AS binary)` : `encode(convert_to(${name}::text, 'UTF8'), 'hex')`)
  const toText = (bytes) => bytes && (isMysql ? bytes : Buffer.from(bytes, 'hex')).toString()
  const select = `SELECT ${['name', 'msg_key', 'payload'].map(toBytes)}, not_before FROM ${outbox.quoted} WHERE ${column} = ?`
  let { rows } = await outbox.query(select, [value])
  // On MySQL, only a locking read sees an insert or a cancellation after the transaction's snapshot.
  if (isMysql && rows[0]?.[3] !== null) rows = (await outbox.query(`${select} LOCK IN SHARE MODE`, [value])).rows
  return rows.map(([name, key, payload]) => [toText(name), toText(key), JSON.parse(toText(payload))])[0]
}

function buildRow({ name, payload, key, headers, id, notBefore, ...rest }, integrity) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw invalidArgument(`unknown field ${unknown}`)
  const message = buildMessage(name, payload)
  if (!isStorable(name)) throw invalidArgument('name contains NUL or a lone surrogate')
  const merged = withTrace(validateHeaders(headers))
  // The digest covers these columns in this order.
  const content = {
    name,
    msg_key: key == null ? null : validateIdentifier(formatKey(key) ?? key, 'A non-integer key'),
    headers: Object.keys(merged).length ? encode(merged, 'headers') : null,
    payload: encode(message.payload, 'payload'),
  }
  return {
    ...content,
    digest: integrity ? createHash('sha256').update(Object.values(content).join('\n')).digest('hex') : null,
    not_before: notBefore == null ? null : validateNotBefore(notBefore).getTime(),
    event_id: id == null ? uuid7().toString('hex').replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-') : validateIdentifier(id, 'The event id'),
  }
}

function validateIdentifier(value, subject) {
  if (isShortString(value, MAX_IDENTIFIER_BYTES) && isStorable(value)) return value
  const rule = `a string of 1 to ${MAX_IDENTIFIER_BYTES} bytes without NUL or lone surrogates`
  throw new TypeError(`${subject} must be ${rule}, but is ${describe(value)}`)
}

/** Like `JSON.stringify`, but throws for values that it would lose or that a database would reject. */
function encode(input, field) {
  const depths = new Map()
  const reject = (what) => {
    throw invalidArgument(`${field} contains ${what}`)
  }
  function check(name, value) {
    if (!isStorable(name) || (typeof value === 'string' && !isStorable(value))) reject('NUL or a lone surrogate')
    if (typeof value === 'number' && !Number.isFinite(value)) reject(`${value}, which JSON cannot represent`)
    if (value === null && types.isDate(this[name])) reject('an invalid Date')
    if (value == null || ['string', 'number', 'boolean'].includes(typeof value)) return value
    if (typeof value.then === 'function') reject('a promise or a query. Await it first')
    if (!Array.isArray(value) && Object.prototype.toString.call(value) !== '[object Object]') {
      reject(`a value ${describe(value)}. Convert it to a JSON type`)
    }
    depths.set(value, (depths.get(this) ?? 0) + 1)
    if (depths.get(value) > MAX_DEPTH) reject(`more than ${MAX_DEPTH} levels of nesting`)
    return value
  }
  return JSON.stringify(input, check) ?? 'null'
}

module.exports = { cancel, emit }
