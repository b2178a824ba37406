'use strict'

// This package never imports `mongodb`. An application may have several copies of it, such as its
// own and Mongoose's, and each rejects the BSON values of other major versions. So types are
// recognized by `_bsontype`, int64 values come from bigints, and UUIDs from the session's driver.

const BSON_VERSION = Symbol.for('@@mdb.bson.version')
const UUID_SUBTYPE = 4

/** An int64 that, unlike a bigint, lets a command listener pass the command to `JSON.stringify`. */
class Int64 {
  constructor(value) {
    this.value = BigInt(value)
  }

  toBSON() {
    return this.value
  }

  toJSON() {
    return String(this.value)
  }
}

/** Returns 16 bytes as a UUID of the driver that created `session`. */
function toUuid(bytes, session) {
  const Binary = session.id.id.constructor
  return new Binary(bytes, UUID_SUBTYPE).toUUID()
}

/** Returns true if the driver marks its values with the version that `bsonFormat` compares. */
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

/** Returns the format of `simplify` that keeps BSON's types, and rejects what the session's driver would. */
function bsonFormat(session, { keepsNonFinite = false } = {}) {
  return {
    keepsNonFinite,

    name(name, reject) {
      if (name.includes('\0')) reject('the name of a field contains NUL')
      if (name === '_bsontype') reject('the driver reserves the field _bsontype. Rename it')
    },

    string: (value) => value,

    scalar(value, reject) {
      if (!value._bsontype || value[BSON_VERSION] === session.id.id[BSON_VERSION]) return value
      return reject(`this ${value._bsontype} is from another version of the MongoDB driver. With Mongoose, use mongoose.Types`)
    },
  }
}

module.exports = { bsonFormat, hasBsonVersion, Int64, isObjectId, isUuid, toUuid, unwrap }
