'use strict'

const { isDeepStrictEqual } = require('node:util')
const { Int64 } = require('./bson')
const { isUnauthorized, openDatabase } = require('./database')
const { describe, orderingKey } = require('./event')
const { buildRow, encodeId, randomLane } = require('./row')
const { tenantOf } = require('./tenant')
const { inTransaction } = require('./transaction')

const DEFAULT_TRANSACTION_LIMIT_SECONDS = 60

const NAMESPACE_EXISTS = 48
/** CommandNotFound, InvalidOptions, CommandNotSupported, APIStrictError and AtlasError. */
const UNSUPPORTED = [59, 72, 115, 323, 8000]

class IdTaken extends Error {
  name = 'IdTaken'

  constructor(id, message) {
    const hint = 'Use another id, or cancel that event if it is scheduled'
    super(message ?? `Cannot emit event: id ${id} is taken by a different event. ${hint}`)
    this.id = id
  }
}

class Outbox {
  #db
  #idField
  #cancelMarginMs

  constructor(db, rows, counters, idField) {
    this.#db = db
    this.rows = rows
    this.counters = counters
    this.#idField = idField
  }

  static async open(source, collection, { outbox = `${collection}_outbox`, ordered = false, idField = '_id', ...rest } = {}) {
    const [unknown] = Object.keys(rest)
    if (unknown) throw new TypeError(`Outbox.open has no option ${unknown}. Its options are outbox, ordered and idField`)
    // Otherwise a Collection argument would silently create '[object Object]_outbox'.
    if (typeof collection !== 'string') {
      throw new TypeError(`Outbox.open expects a collection name, such as 'orders', but it is ${describe(collection)}`)
    }

    const { db } = await openDatabase(source)
    const rows = await ensureCollection(db, outbox)
    const counters = ordered ? await ensureCollection(db, `${outbox}_keys`) : undefined
    return new Outbox(db, rows, counters, idField)
  }

  async emit(session, input = {}) {
    return inTransaction(session, 'emit', (view) => this.#emit(view, input))
  }

  async cancel(session, id) {
    return inTransaction(session, 'cancel', (view) => this.#cancel(view, id))
  }

  async #emit(session, input) {
    const { id } = input
    const row = buildRow(input, session, this.#idField)
    const isOrdered = this.counters && !row.notBefore
    const key = isOrdered ? orderingKey(row.event, this.#idField) : undefined

    if (id != null && (await this.#isDuplicate(session, row))) return id

    if (key) Object.assign(row, await this.#nextSequence(session, key))
    await this.rows.insertOne(row, { session })
    return row._id
  }

  async #cancel(session, id) {
    const _id = encodeId(id, session)
    this.#cancelMarginMs ??= await readCancelMarginMs(this.#db)

    const deleteIfDueAfter = (ms) => {
      const filter = { _id, notBefore: { $type: 'date' }, $expr: { $gt: ['$notBefore', { $add: ['$$NOW', ms] }] } }
      return this.rows.deleteOne(filter, { session })
    }

    const { deletedCount } = await deleteIfDueAfter(this.#cancelMarginMs)
    if (deletedCount) return 'cancelled'

    // The relay sees the row until the transaction commits, and it may become due before then.
    await deleteIfDueAfter(0)
    return 'may-be-delivered'
  }

  /**
   * Returns true if the same event is stored under the row's id, and throws `IdTaken` if another one
   * is. Relying on a duplicate key error instead would abort the transaction.
   */
  async #isDuplicate(session, { _id, event, headers = null }) {
    const read = (projection) => this.rows.findOne({ _id }, { session, projection })
    const stored = await read({ event: 1, headers: 1 })
    if (!stored) return false

    // Have the server echo the new event, so that both have been through the same BSON round trip.
    const echoed = await read({ event: { $literal: event }, headers: { $literal: headers } })
    if (isDeepStrictEqual(canonical(stored), canonical(echoed))) return true

    throw new IdTaken(_id)
  }

  /** Transactions that increment the same counter conflict, so sequence order is commit order. */
  async #nextSequence(session, key) {
    const update = { $inc: { seq: new Int64(1) }, $setOnInsert: { lane: randomLane() } }
    const options = { session, upsert: true, returnDocument: 'after' }
    const { seq, lane } = await this.counters.findOneAndUpdate({ _id: key }, update, options)

    // Depending on the client's options, `seq` is a number, a bigint or a Long.
    return { key, seq: new Int64(String(seq)), lane }
  }
}

/** Creates the collection up front: transactions that create it concurrently would conflict. */
async function ensureCollection(db, name) {
  await db.createCollection(name).catch((error) => {
    // An insert-only user relies on an administrator to create the collection.
    if (error.code !== NAMESPACE_EXISTS && !isUnauthorized(error)) throw error
  })
  return db.collection(name)
}

/** Returns how long a transaction can last. MongoDB aborts expired ones only periodically. */
async function readCancelMarginMs(db) {
  let limit = DEFAULT_TRANSACTION_LIMIT_SECONDS
  try {
    const reply = await db.admin().command({ getParameter: 1, transactionLifetimeLimitSeconds: 1 })
    limit = Number(reply.transactionLifetimeLimitSeconds ?? limit)
  } catch (error) {
    if (!isUnauthorized(error) && !UNSUPPORTED.includes(error.code)) throw error
  }

  return (limit + Math.min(limit / 2, 60)) * 1000
}

/** Returns the form in which rows are compared. Of the headers, only the tenant counts. */
function canonical({ event, headers }) {
  return { event: withoutNulls(event), tenant: tenantOf(headers) }
}

/** Drops an event's null fields, which other clients may omit. */
function withoutNulls(event) {
  return Object.fromEntries(Object.entries(event ?? {}).filter(([, value]) => value !== null))
}

module.exports = { IdTaken, Outbox }
