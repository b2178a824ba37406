'use strict'

// The argument checks and errors of `emit` that both stores share.

const { types } = require('node:util')
const { isObjectId, isUuid, unwrap } = require('./bson')

const MAX_KEY_BYTES = 255
const MAX_ID_BYTES = 255

function buildMessage(name, payload = null, key = null) {
  if (typeof name !== 'string' || !/^[^\p{White_Space}*/]{1,128}$/u.test(name)) {
    const rule = "1 to 128 characters without whitespace, '*' or '/', such as 'order.placed'"
    throw invalidArgument(`name must be ${rule}, but is ${describe(name)}`)
  }
  if (typeof payload === 'function') throw invalidArgument('payload is a function. Pass its result')
  if (typeof payload === 'symbol') throw invalidArgument('payload is a symbol. Pass a string')

  return { name, payload, key }
}

/** Returns a copy of a binary payload, so that the caller can reuse its memory at once. */
function validateBinary(payload, contentType) {
  if (typeof contentType !== 'string' || !/^(?=.*\/)[ -~]{1,255}$/.test(contentType)) {
    const rule = "1 to 255 printable ASCII characters with a '/', such as 'application/x-protobuf'"
    throw invalidArgument(`contentType must be ${rule}, but is ${describe(contentType)}`)
  }

  if (payload?._bsontype === 'Binary') return Buffer.from(payload.buffer.subarray(0, payload.length()))
  if (isBytes(payload)) return Buffer.from(types.isUint8Array(payload) ? payload : new Uint8Array(payload))

  const actual = typeof payload === 'string' ? 'a string' : describe(payload)
  const hint = 'Serialize it, or omit contentType'
  throw invalidArgument(`with a contentType, payload must be a Buffer, Uint8Array or ArrayBuffer, but is ${actual}. ${hint}`)
}

/** Throws for bytes without a content type, which would arrive as base64. */
function rejectBytes(payload) {
  if (isBytes(payload)) throw invalidArgument("a payload of bytes needs a contentType, such as 'application/x-protobuf'")
}

function isBytes(value) {
  return types.isUint8Array(value) || types.isAnyArrayBuffer(value)
}

function validateHeaders(headers) {
  if (headers == null) return {}
  if (isDocument(headers)) return headers
  throw invalidArgument(`headers must be a document such as { region: 'eu' }, but is ${describe(headers)}`)
}

function validateId(id) {
  if (isUuid(id) || isObjectId(id) || isShortString(id, MAX_ID_BYTES)) return id

  const rule = `a string of 1 to ${MAX_ID_BYTES} bytes, a UUID or an ObjectId`
  throw new TypeError(`The event id must be ${rule}, but is ${describe(id)}`)
}

function validateNotBefore(notBefore) {
  if (types.isDate(notBefore) && !Number.isNaN(notBefore.getTime())) return notBefore
  throw invalidArgument(`notBefore must be a valid Date, but is ${describe(notBefore)}`)
}

/** Returns the event's ordering key, or undefined if it has none. */
function orderingKey(event, idField) {
  const isNamed = 'name' in event
  const value = isNamed ? event.key : event.state[idField]
  if (value == null) return undefined

  const key = formatKey(unwrap(value))
  if (isShortString(key, MAX_KEY_BYTES)) return key

  const field = isNamed ? 'key' : `after.${idField}`
  const rule = `a string of 1 to ${MAX_KEY_BYTES} bytes, an ObjectId, a UUID or an integer`
  throw invalidArgument(`in an ordered outbox, ${field} must be ${rule}, but is ${describe(value)}`)
}

/** Returns the string form that all clients share, or undefined for an unsupported value. */
function formatKey(value) {
  if (typeof value === 'string') return value
  if (isObjectId(value)) return value.toHexString()
  if (isUuid(value)) return value.toUUID().toHexString()
  if (value._bsontype === 'Long') return value.toSigned().toString()
  if (typeof value === 'bigint') return BigInt.asIntN(64, value) === value ? String(value) : undefined

  const number = ['Int32', 'Double'].includes(value._bsontype) ? value.value : value
  return Number.isInteger(number) && Math.abs(number) <= 2 ** 53 ? String(number) : undefined
}

function isShortString(value, maxBytes) {
  return typeof value === 'string' && value !== '' && Buffer.byteLength(value) <= maxBytes
}

/** Returns true if the value serializes to a BSON document, which an ObjectId does not. */
function isDocument(value) {
  return Object.prototype.toString.call(value) === '[object Object]' && !value._bsontype
}

/** Describes a value for an error message without including a whole document. */
function describe(value) {
  if (value === undefined) return 'missing'
  if (value === null) return 'null'
  return typeof value === 'string' ? `'${value}'` : `of type ${value.constructor?.name}`
}

function invalidArgument(reason) {
  return new TypeError(`Cannot emit event: ${reason}`)
}

module.exports = {
  buildMessage,
  describe,
  formatKey,
  invalidArgument,
  isDocument,
  isShortString,
  orderingKey,
  rejectBytes,
  validateBinary,
  validateHeaders,
  validateId,
  validateNotBefore,
}
