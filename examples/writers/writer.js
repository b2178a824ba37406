#!/usr/bin/env node
// Example service that writes entity changes. Usage: node writer.js URI COUNT
//
// Creates COUNT teapots, then boils the first. Each change commits together with its event. The URI
// must include the database, as in mongodb://localhost/tea?replicaSet=rs0.
//
// Setup: npm install "$(npm pack --silent ./packages/js)" mongodb

const { MongoClient } = require('mongodb')
const { Outbox } = require('toa-outbox')

class Orders {
  static async open(client) {
    const orders = new Orders()
    orders.client = client
    orders.pots = client.db().collection('tea_pots')
    orders.outbox = await Outbox.open(client.db(), 'tea_pots')
    return orders
  }

  async place(table) {
    const pot = { table, tea: 'Assam', temperature: 20, _version: 1 }
    await this.commit(async (session) => {
      await this.pots.insertOne(pot, { session })
      await this.outbox.emit(session, { before: null, after: pot })
    })
    return pot._id
  }

  async boil(_id) {
    await this.commit(async (session) => {
      const change = { $set: { temperature: 100 }, $inc: { _version: 1 } }
      const before = await this.pots.findOneAndUpdate({ _id }, change, { session })
      const after = await this.pots.findOne({ _id }, { session })
      await this.outbox.emit(session, { before, after })
    })
  }

  commit(save) {
    return this.client.withSession((session) => session.withTransaction(() => save(session)))
  }
}

async function main(uri, count) {
  const client = new MongoClient(uri)
  const orders = await Orders.open(client)
  const pots = []
  for (let table = 0; table < count; table++) pots.push(await orders.place(table))
  if (pots.length) await orders.boil(pots[0])
  await client.close()
}

main(process.argv[2], Number(process.argv[3]))
