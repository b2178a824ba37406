'use strict'

// Writes the events that tests/e2e/clients/sql.rs expects the relay to verify.

const { emit } = require('toa-outbox/sql')
const { pool, transaction } = require('./drivers')

const full = { id: 'full', payload: { tea: 'thé 🍵\n', cups: 2.5 }, key: 7, headers: { tenant: 't1' } }
const packed = { ...full, id: 'packed', payload: Buffer.of(0, 255, 10), contentType: 'application/x-protobuf' }

transaction(async (connection) => {
  for (const event of [{ id: 'tampered' }, { id: 'bare' }, full, packed]) {
    await emit(connection, { name: 'brewed', ...event }, { table: 'tea_pots_outbox', integrity: true })
  }
}).finally(() => pool.end())
