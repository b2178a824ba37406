'use strict'

// Stores customers' webhooks in the table that a sink with `endpoints` reads.

const { buildRecord, DEFAULT_NAME, Endpoint, idTaken, validateKey, validateTenant } = require('../endpoint')
const { openAutocommitting, openTable, run, runInTransaction } = require('./database')
const { rejectUnknownOptions } = require('./errors')

const COLUMNS = ['id', 'tenant', 'url', 'secrets', 'events', 'enabled']

class Endpoints {
  constructor({ table = DEFAULT_NAME, ...rest } = {}) {
    rejectUnknownOptions('Endpoints', rest)
    this.table = table
  }

  save(tx, endpoint) {
    const { table } = this
    return runInTransaction(tx, function* (adapter) {
      const record = buildRecord(endpoint)
      const row = { ...record, secrets: record.secrets.join(' '), events: record.events.join(' ') }

      const endpoints = yield* openTable(adapter, table)
      const isSaved = yield* endpoints.saveEndpoint(row)
      if (!isSaved) throw idTaken(row.id)
    })
  }

  delete(tx, key) {
    const { table } = this
    return runInTransaction(tx, function* (adapter) {
      const { id, tenant } = validateKey(key)

      const endpoints = yield* openTable(adapter, table)
      return yield* endpoints.delete(`${endpoints.equals('id')} AND ${endpoints.equals('tenant')}`, [id, tenant])
    })
  }

  async get(db, key) {
    const [endpoint = null] = await this.#find(db, validateKey(key))
    return endpoint
  }

  async list(db, { tenant } = {}) {
    return this.#find(db, { tenant: validateTenant(tenant) })
  }

  #find(db, filter) {
    const { table } = this
    return run(db, function* (adapter) {
      const endpoints = yield* openAutocommitting(adapter, table)
      const condition = Object.keys(filter).map(endpoints.equals).join(' AND ')
      const rows = yield* endpoints.read(COLUMNS, `WHERE ${condition} ORDER BY id`, Object.values(filter))
      return rows.map(toEndpoint)
    })
  }
}

function toEndpoint(row) {
  const [id, tenant, url, secrets, events, enabled] = row.map(String)
  const split = (list) => list.match(/\S+/g) ?? []

  return new Endpoint({ id, tenant, url, secrets: split(secrets), events: split(events), enabled: !['false', '0'].includes(enabled) })
}

module.exports = { Endpoints }
