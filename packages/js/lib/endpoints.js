'use strict'

// Stores customers' webhooks in the MongoDB collection that a sink with `endpoints` reads.

const { openDatabase } = require('./database')
const { buildRecord, DEFAULT_NAME, Endpoint, idTaken, validateKey, validateTenant } = require('./endpoint')
const { inTransaction } = require('./transaction')

class Endpoints {
  constructor(records) {
    this.records = records
  }

  static async open(source, { collection = DEFAULT_NAME, ...rest } = {}) {
    const [unknown] = Object.keys(rest)
    if (unknown) throw new TypeError(`Endpoints.open has no option ${unknown}. Its only option is collection`)

    const { db } = await openDatabase(source)
    return new Endpoints(db.collection(collection))
  }

  async save(session, endpoint) {
    const { id, tenant, ...fields } = buildRecord(endpoint)

    const upsert = async (view) => {
      // Look it up first, because a duplicate key error would abort the transaction.
      const foreign = await this.records.findOne({ _id: id, tenant: { $ne: tenant } }, { session: view, projection: { _id: 1 } })
      if (foreign) throw idTaken(id)

      await this.records.updateOne({ _id: id, tenant }, { $set: fields }, { session: view, upsert: true })
    }
    await inTransaction(session, 'save', upsert, 'endpoint')
  }

  async delete(session, key) {
    const filter = toFilter(key)
    const remove = (view) => this.records.deleteOne(filter, { session: view })

    const { deletedCount } = await inTransaction(session, 'delete', remove, 'endpoint')
    return deletedCount > 0
  }

  async get(session, key) {
    const [endpoint = null] = await this.#find(session, toFilter(key))
    return endpoint
  }

  async list(session, { tenant } = {}) {
    return this.#find(session, { tenant: validateTenant(tenant) })
  }

  async #find(session, filter) {
    const records = await this.records.find(filter, { session: session ?? undefined }).sort('_id').toArray()
    return records.map((record) => new Endpoint({ ...record, id: record._id }))
  }
}

function toFilter(key) {
  const { id, tenant } = validateKey(key)
  return { _id: id, tenant }
}

module.exports = { Endpoints }
