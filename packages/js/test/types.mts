// Sample usage that is type-checked but never run.

import type { IncomingMessage } from 'node:http'
import type { ConsumeMessage } from 'amqplib'
import type { Consumer } from 'comq'
import { MongoClient, ObjectId } from 'mongodb'
import mongoose from 'mongoose'
import { emitted, Endpoints, Inbox, newSecret, Outbox, verify } from 'toa-outbox'

interface Order {
  _id: ObjectId
  total: number
}

const client = new MongoClient('mongodb://localhost')
const outbox = await Outbox.open(client.db(), 'orders', { outbox: 'events' })
const order: Order = { _id: new ObjectId(), total: 12.5 }

await client.withSession((session) =>
  session.withTransaction(async () => {
    const id: string = (await outbox.emit(session, { name: 'placed', payload: order, key: order._id })).toString()
    await outbox.emit(session, { before: null, after: order, headers: { tenant: 't1', id } })
    const reminder: string = await outbox.emit(session, { name: 'reminded', id: 'r1', notBefore: new Date() })
    const result: 'cancelled' | 'may-be-delivered' = await outbox.cancel(session, reminder)
    await outbox.cancel(session, await outbox.emit(session, { name: result }))
    await outbox.cancel(session, order._id)
    // @ts-expect-error: not a Date
    await outbox.emit(session, { name: 'reminded', notBefore: 1000 })
    // @ts-expect-error: missing `before`
    await outbox.emit(session, { after: order })
    // @ts-expect-error: missing `name`
    await outbox.emit(session, { payload: order })
  })
)
// @ts-expect-error: no session
await outbox.emit({ name: 'placed' })
const events = await emitted(outbox, () => {})
events.map((event): string => event.name + event.key + event.payload.total + event.before?.total)
const [placed] = await emitted<Order>(outbox, () => {})
// @ts-expect-error: not a field of the payload
placed.payload.country

const inbox = await Inbox.open(client.db(), { collection: 'seen', keepDays: 7 })
const bills = client.db().collection<Order>('bills')
const bill = (message: Parameters<Inbox['once']>[1]): Promise<boolean> =>
  inbox.once('billing', message, (session) => bills.insertOne(order, { session }))

// @ts-expect-error: the handler does not return a promise
await inbox.once('billing', { row: 'a', label: 'placed' }, (session) => { bills.insertOne(order, { session }) })

export async function withMongoose() {
  const Tea = mongoose.model('Tea', new mongoose.Schema({ name: String }))
  const outbox = await Outbox.open(mongoose.connection, 'teas', { ordered: true })
  const inbox = await Inbox.open(mongoose.connection)
  await inbox.once('menu', { row: 'a', label: 'added' }, async (session) => {
    const tea = await new Tea().save({ session })
    await outbox.emit(session, { before: null, after: tea, id: tea._id })
  })
}

export const amqp = (message: ConsumeMessage) => bill(message)

export const comq: Consumer = async (_order, properties) => {
  await bill(properties)
}

export async function webhook(request: IncomingMessage, body: Buffer) {
  verify(request.headers, body, 'secret')
  await bill(request.headers)
  for (const message of JSON.parse(body.toString())) await bill(message)
  await bill({ row: 'a', label: 'placed' })
  await bill({ specversion: '1.0', toarow: 'a', toalabel: 'placed' })
}

export async function edge(request: Request) {
  verify(request.headers, await request.text(), 'secret')
  verify(request.headers, await request.arrayBuffer(), 'secret')
  await bill(request.headers)
}

const endpoints = await Endpoints.open(mongoose.connection)
await mongoose.connection.transaction(async (session) => {
  await outbox.emit(session, { name: 'placed', tenant: order._id })
  await endpoints.save(session, { id: new ObjectId(), tenant: 7, url: 'https://a.example', secrets: [newSecret()] })
  for (const endpoint of await endpoints.list(null, { tenant: 7 })) await endpoints.save(session, { ...endpoint, enabled: false })
  // @ts-expect-error: missing `tenant`
  await endpoints.delete(session, { id: 'ep_1' })
})
