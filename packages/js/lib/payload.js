'use strict'

// The payload rule, for every store: a consumer gets what `JSON.stringify` would give, or `emit`
// refuses the value and names its field. See docs/guides/writing.md.

const { types } = require('node:util')
const { documentToJson, isMongooseDocument, isSpreadDocument, withoutHidden } = require('./mongoose')

const MAX_DEPTH = 100

/**
 * Reduces `root` to plain objects, arrays and the scalars of a store. `field` names it in errors.
 *
 * Each method of `format` returns what to store, or calls `reject(reason)`:
 * - `name(name, reject)` gets the name of a field.
 * - `string(value, reject)` gets a string.
 * - `scalar(value, reject)` gets a valid Date, a Uint8Array, a RegExp or a BSON value.
 *
 * NaN and infinity are refused unless `format.keepsNonFinite` is set.
 */
function simplify(root, field, format) {
  const path = [field]
  const ancestors = []

  function reject(reason) {
    throw new TypeError(`${path.join('.')} cannot be stored because ${reason}`)
  }

  function visit(input, name) {
    if (isJsonPrimitive(input)) return visitPrimitive(input)
    if (typeof input?.then === 'function') reject('it is a promise or a query. Await it first')

    if (isMongooseDocument(input)) return visitDocument(input)
    if (isScalar(input)) return visitScalar(input)
    return visitSerialized(serialize(input, name), input)
  }

  /** A `toJSON` may return parts of the live document, so its fields stay hidden until they are copied. */
  function visitDocument(document) {
    return withoutHidden(document, () => visitSerialized(documentToJson(document), document))
  }

  function visitSerialized(value, input) {
    if (isJsonPrimitive(value)) return visitPrimitive(value)
    // Most JSON parsers would round a large integer.
    if (typeof value === 'bigint') return String(value)
    if (typeof value !== 'object') return undefined

    return value !== input && isScalar(value) ? visitScalar(value) : visitObject(value, input)
  }

  function visitPrimitive(value) {
    if (typeof value === 'string') return format.string(value, reject)

    const isNonFinite = typeof value === 'number' && !Number.isFinite(value)
    if (isNonFinite && !format.keepsNonFinite) reject(`JSON cannot represent ${value}. Use null or a string`)
    return value
  }

  function visitScalar(value) {
    if (Number.isNaN(value.getTime?.())) reject('it is an invalid Date')
    return format.scalar(value, reject)
  }

  function visitObject(value, input) {
    if (ancestors.includes(input)) reject('it is a circular reference')
    if (ancestors.length === MAX_DEPTH) {
      path.length = 2
      reject(`it has more than ${MAX_DEPTH} levels of nesting`)
    }

    ancestors.push(input)
    const result = Array.isArray(value) ? visitArray(value) : visitFields(fieldsOf(value, reject))
    ancestors.pop()
    return result
  }

  function visitArray(array) {
    const result = []
    for (let index = 0; index < array.length; index++) {
      path.push(index)
      result.push(visit(array[index], index) ?? null)
      path.pop()
    }
    return result
  }

  function visitFields(fields) {
    const result = {}
    // V8 optimizes exactly this form of the loop, unlike `Object.entries` or `Object.hasOwn`.
    for (const name in fields) {
      if (!Object.prototype.hasOwnProperty.call(fields, name)) continue

      format.name(name, reject)
      path.push(name)
      const value = visit(fields[name], name)
      path.pop()

      if (value === undefined) continue
      // An assignment would set the prototype.
      if (name === '__proto__') Object.defineProperty(result, name, { value, enumerable: true })
      else result[name] = value
    }
    return result
  }

  return visit(root, '')
}

/** Returns the form that `value` gives itself. `name` is its field or index, as `toJSON` expects. */
function serialize(value, name) {
  if (typeof value !== 'object' && typeof value !== 'bigint') return value

  if (typeof value.toJSON === 'function') return value.toJSON(String(name))
  // The `toBSON` of a Mongoose array would bypass the `toJSON` of its documents.
  return typeof value.toBSON === 'function' && !Array.isArray(value) ? value.toBSON() : value
}

function isJsonPrimitive(value) {
  return typeof value === 'string' || typeof value === 'number' || typeof value === 'boolean' || value === null
}

/** Returns true for an object that MongoDB stores with a type of its own. */
function isScalar(value) {
  if (typeof value !== 'object' || Array.isArray(value) || isLiteral(value)) return false
  return typeof value._bsontype === 'string' || types.isDate(value) || types.isUint8Array(value) || types.isRegExp(value)
}

/** Rules out the checks of `util.types`, each of which is a call into C++. */
function isLiteral(value) {
  return Object.getPrototypeOf(value) === Object.prototype
}

/** Returns the fields of an object or a Map. Rejects an object whose content JSON would lose. */
function fieldsOf(value, reject) {
  if (!isLiteral(value) && types.isMap(value)) {
    const hasOtherKey = [...value.keys()].some((key) => typeof key !== 'string')
    return hasOtherKey ? reject('it is a Map with a key that is not a string') : Object.fromEntries(value)
  }

  if (isSpreadDocument(value)) reject('it has the internals of a Mongoose document. Put the document in a field instead of spreading it')
  if (Object.prototype.toString.call(value) === '[object Object]' && value[Symbol.asyncIterator] === undefined) return value

  const type = value.constructor?.name || 'iterator'
  if (types.isAnyArrayBuffer(value)) return reject(`JSON has no ${type} type. Wrap it in a Uint8Array`)
  const isIterable = Symbol.iterator in value || Symbol.asyncIterator in value
  return reject(`JSON has no ${type} type. Convert it to ${isIterable ? 'an array' : 'a plain object or a string'}`)
}

module.exports = { simplify }
