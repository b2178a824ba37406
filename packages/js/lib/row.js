'use strict'

// Validates the argument of `emit` and builds the MongoDB row, without any I/O.

const { randomInt } = require('node:crypto')
const { bsonFormat, Int64, toUuid, unwrap } = require('./bson')
const {
  buildMessage,
  describe,
  invalidArgument,
  isDocument,
  rejectBytes,
  validateBinary,
  validateHeaders,
  validateId,
  validateNotBefore,
} = require('./event')
const { asDocumentLike } = require('./mongoose')
const { simplify } = require('./payload')
const { withTenant } = require('./tenant')
const { withTrace } = require('./trace')
const { uuid7 } = require('./uuid')

const LANES = 128

/** The relay's default `entity_fields`. */
const ENTITY_FIELDS = ['_id', '_version', '_deleted']

/** Returns a row without a sequence number. */
function buildRow({ tenant, headers, id, notBefore, ...content }, session, idField) {
  const isChange = content.before !== undefined || content.after !== undefined
  const due = notBefore == null ? 0 : validateNotBefore(notBefore).getTime()
  const row = {
    _id: id == null ? toUuid(uuid7(), session) : encodeId(id, session),
    lane: randomLane(),
    published: false,
    pending: new Int64(Math.max(Date.now(), due)),
    event: isChange ? buildChange(content, session, idField) : buildNamedEvent(content, session),
  }

  const allHeaders = simplify(withTenant(withTrace(validateHeaders(headers)), tenant), 'headers', bsonFormat(session))
  if (Object.keys(allHeaders).length) row.headers = allHeaders
  if (notBefore != null) row.notBefore = notBefore
  return row
}

function randomLane() {
  return randomInt(LANES)
}

function encodeId(id, session) {
  return simplify(validateId(id), 'id', bsonFormat(session))
}

function buildNamedEvent(content, session) {
  rejectUnknownFields(content)
  const { name, payload, key } = buildMessage(content.name, content.payload, content.key)
  const { contentType } = content
  if (contentType != null) {
    return { name, payload: validateBinary(payload, contentType), key: encodeKey(key, session), contentType }
  }

  rejectBytes(payload)
  return { name, payload: simplify(payload, 'payload', bsonFormat(session)) ?? null, key: encodeKey(key, session) }
}

/** A key is an entity's `_id` as it is stored, so a bigint stays an integer. */
function encodeKey(key, session) {
  if (typeof key !== 'bigint') return simplify(key, 'key', bsonFormat(session, { keepsNonFinite: true })) ?? null
  if (BigInt.asIntN(64, key) === key) return new Int64(key)
  throw invalidArgument('key must be an integer of at most 64 bits. Convert it to a string')
}

function buildChange(content, session, idField) {
  rejectUnknownFields(content)
  const extra = ['name', 'payload', 'contentType', 'key'].find((field) => content[field] != null)
  if (extra) {
    const hint = 'To write both a named event and a change, call emit twice'
    throw invalidArgument(`${extra} cannot be combined with before and after. ${hint}`)
  }

  const state = encodeEntity(asDocumentLike(content.after, content.before), 'after', session, idField)
  const origin = encodeEntity(asDocumentLike(content.before, content.after), 'before', session, idField)
  if (origin !== null && !isDocument(origin)) {
    throw invalidArgument(`before must be a document, or null for an insert, but is ${describe(origin)}`)
  }
  if (!isDocument(state)) {
    const hint = 'For a delete, pass the last state with _deleted set to the deletion date'
    throw invalidArgument(`after must be a document, but is ${describe(state)}. ${hint}`)
  }

  return { origin, state }
}

/** Keeps the fields that the relay reads, even if `toJSON` drops them. */
function encodeEntity(entity, field, session, idField) {
  // A stored NaN must not make every change of its document fail.
  const format = bsonFormat(session, { keepsNonFinite: true })
  const result = simplify(entity, field, format)
  if (!isDocument(result)) return result

  const stored = unwrap(entity)
  for (const name of [...ENTITY_FIELDS, idField]) {
    if (!(name in result) && stored[name] !== undefined) result[name] = simplify(stored[name], `${field}.${name}`, format)
  }
  return result
}

function rejectUnknownFields(content) {
  const known = ['name', 'payload', 'contentType', 'key', 'before', 'after']
  const unknown = Object.keys(content).find((field) => !known.includes(field))
  if (unknown) throw invalidArgument(`unknown field ${unknown}`)
}

module.exports = { buildRow, encodeId, randomLane }
