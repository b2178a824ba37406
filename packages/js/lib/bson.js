'use strict'

// This package never imports `mongodb`. An application may have several copies of it, such as its
// own and Mongoose's, and each rejects the BSON values of other major versions. So types are
// recognized by `_bsontype`, int64 values are bigints, and UUIDs come from the session's driver.

const { isAnyArrayBuffer } = require('node:util/types')

const BSON_VERSION = Symbol.for('@@mdb.bson.version')
const UUID_SUBTYPE = 4

/** Returns 16 bytes as a UUID of the driver that created `session`. */
function toUuid(bytes, session) {
  const Binary = session.id.id.constructor
  return new Binary(bytes, UUID_SUBTYPE).toUUID()
}

/** Returns true if the driver marks its values with the version that `requireStorable` compares. */
function hasBsonVersion(session) {
  return session.id?.id?.[BSON_VERSION] !== undefined
}

function isUuid(value) {
  return value?._bsontype === 'Binary' && value.sub_type === UUID_SUBTYPE && value.length() === 16
}

function isObjectId(value) {
  return value?._bsontype === 'ObjectId'
}

/** Returns the value that the driver serializes, such as the fields of a Mongoose document. */
function unwrap(value) {
  return typeof value?.toBSON === 'function' ? value.toBSON() : value
}

/**
 * Throws a TypeError if the session's driver would reject a part of `input`, or would store it as
 * an empty document. `path` names the input in the error.
 */
function requireStorable(input, path, session, ancestors = new Set()) {
  if (typeof input !== 'object' || input === null) return

  const reject = (reason) => {
    throw new TypeError(`${path} cannot be stored because ${reason}`)
  }
  if (ancestors.has(input)) reject('it is a circular reference')

  const value = unwrap(input)
  if (typeof value !== 'object' || value === null || value instanceof Uint8Array) return
  if (typeof value.then === 'function') reject('it is a promise or a query. Await it first')

  if (value._bsontype) {
    if (value[BSON_VERSION] === session.id.id[BSON_VERSION]) return
    reject(`this ${value._bsontype} is from another version of the MongoDB driver. With Mongoose, use mongoose.Types`)
  }

  if (isAnyArrayBuffer(value)) reject('BSON has no ArrayBuffer type. Wrap it in a Uint8Array')
  const isCollection = Array.isArray(value) || value instanceof Map
  if (!isCollection && (Symbol.iterator in value || Symbol.asyncIterator in value)) {
    reject(`BSON has no ${value.constructor?.name || 'iterator'} type. Convert it to an array`)
  }

  ancestors.add(input)
  const children = isCollection ? value.entries() : Object.entries(value)
  for (const [name, child] of children) {
    requireStorable(child, `${path}.${name}`, session, ancestors)
  }
  ancestors.delete(input)
}

module.exports = { hasBsonVersion, isObjectId, isUuid, requireStorable, toUuid, unwrap }
