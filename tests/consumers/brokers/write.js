'use strict'

// Writes the Node half of the events of tests/integration/clients/brokers.rs.

const { MongoClient, ObjectId, UUID } = require('mongodb')
const { Outbox } = require('../../../packages/js')

async function main() {
  const client = new MongoClient(process.env.MONGODB)
  for (const [name, ordered] of [['orders', false], ['parcels', true]]) {
    const outbox = await Outbox.open(client.db(process.env.DATABASE), name, { ordered })
    for (const id of [' node %20+/ü🍵 ', new UUID(), new ObjectId()]) {
      const event = { name: 'placé', payload: {}, key: 'clé 7', id }
      await client.withSession((session) => session.withTransaction(() => outbox.emit(session, event)))
    }
  }
  await client.close()
}

main()
