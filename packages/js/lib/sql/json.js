'use strict'

// Encodes a payload as the JSON that the relay would deliver for it from MongoDB.

const { types } = require('node:util')
const { isUuid } = require('../bson')
const { simplify } = require('../payload')
const { isStorable } = require('./database')

const JSON_FORMAT = {
  name(name, reject) {
    if (!isStorable(name)) reject('the name of a field contains NUL or a lone surrogate')
  },

  string(value, reject) {
    return isStorable(value) ? value : reject('it contains NUL or a lone surrogate')
  },

  scalar(value, reject) {
    if (types.isDate(value)) return value.toJSON()
    if (types.isUint8Array(value)) return Buffer.from(value).toString('base64')
    return fromBson(value, reject)
  },
}

function fromBson(value, reject) {
  switch (value._bsontype) {
    case 'ObjectId':
    case 'Decimal128':
      return value.toString()
    case 'Binary':
      return isUuid(value) ? value.toUUID().toString() : value.toString('base64')
    case 'Int32':
    case 'Double':
    case 'Long': {
      const number = Number(value.toString())
      const isExact = value._bsontype === 'Long' ? Number.isSafeInteger(number) : Number.isFinite(number)
      return isExact ? number : reject(`a JSON number cannot hold this ${value._bsontype}. Convert it to a string`)
    }
    default:
      return reject(`JSON has no ${value._bsontype ?? 'RegExp'} type. Convert it to a string`)
  }
}

/** Returns the JSON text of `value`. `field` names it in errors. */
function encode(value, field) {
  return JSON.stringify(simplify(value, field, JSON_FORMAT) ?? null)
}

module.exports = { encode }
