'use strict'

const { randomInt } = require('node:crypto')
const { Long } = require('mongodb')
const { withTrace } = require('./trace')
const { requireTransactions } = require('./transactions')
const { uuid7 } = require('./uuid')

const LANES = 128

const UNAUTHORIZED = 13
const NAMESPACE_EXISTS = 48

class Outbox {
  constructor(rows) {
    this.rows = rows
  }

  static async open(db, collection, { outbox = `${collection}_outbox` } = {}) {
    // Otherwise a Collection argument would silently create '[object Object]_outbox'.
    if (typeof collection !== 'string') {
      throw new TypeError(`Outbox.open expects a collection name, such as 'orders', but it is ${describe(collection)}`)
    }
    await requireTransactions(db)
    // Create the collection up front: transactions that create it concurrently would conflict.
    await db.createCollection(outbox).catch((error) => {
      // An insert-only user relies on an administrator to create the collection.
      if (error.code !== NAMESPACE_EXISTS && error.code !== UNAUTHORIZED) throw error
    })
    return new Outbox(db.collection(outbox))
  }

  async emit(session, { headers, ...input } = {}) {
    const row = {
      _id: uuid7(),
      lane: randomInt(LANES),
      published: false,
      pending: Long.fromNumber(Date.now()),
      event: buildEvent(input),
    }
    const merged = withTrace(validateHeaders(headers))
    if (Object.keys(merged).length) row.headers = merged
    if (!session?.inTransaction?.()) throw noTransactionError()
    await this.rows.insertOne(row, { session })
    return row._id
  }
}

function buildEvent({ name, payload, key, before, after, ...rest }) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw invalidArgument(`unknown field ${unknown}`)
  if (before === undefined && after === undefined) return buildMessage(name, payload, key)

  const extra = Object.entries({ name, payload, key }).find(([, value]) => value != null)
  if (extra) {
    throw invalidArgument(`${extra[0]} cannot be combined with before and after. To write both a named event and a change, call emit twice`)
  }
  return buildChange(before, after)
}

function buildMessage(name, payload = null, key = null) {
  if (typeof name !== 'string' || !/^[^\s*/]{1,128}$/u.test(name)) {
    const rule = "1 to 128 characters without whitespace, '*' or '/', such as 'order.placed'"
    throw invalidArgument(`name must be ${rule}, but is ${describe(name)}`)
  }
  return { name, payload, key }
}

function buildChange(before, after) {
  if (before !== null && !isDocument(before)) {
    throw invalidArgument(`before must be a document, or null for an insert, but is ${describe(before)}`)
  }
  if (!isDocument(after)) {
    const hint = 'For a delete, pass the last state with _deleted set to the deletion date'
    throw invalidArgument(`after must be a document, but is ${describe(after)}. ${hint}`)
  }
  return { origin: before, state: after }
}

function validateHeaders(headers) {
  if (headers == null) return {}
  if (isDocument(headers)) return headers
  throw invalidArgument(`headers must be a document such as { tenant: 't1' }, but is ${describe(headers)}`)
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

function noTransactionError() {
  return invalidArgument(
    'the first argument must be a session in a transaction. ' +
      'Call emit inside session.withTransaction and pass that session'
  )
}

module.exports = { Outbox }
