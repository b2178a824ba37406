// Handles each order event once. Exits on an error, and RabbitMQ then redelivers the message.
import { connect } from 'amqplib'
import { and, eq } from 'drizzle-orm'
import { Inbox, MissingId } from 'toa-outbox/sql'
import { db, type Transaction } from './db.js'
import { invoices, type Order, orders } from './schema.js'

const handlers: Record<string, (tx: Transaction, order: Order) => Promise<unknown>> = {
  placed: (tx, order) => tx.insert(invoices).values({ order_id: order.id, total_cents: order.total_cents }),
  // The invoice exists, because the events of an order arrive in order.
  paid: (tx, order) => tx.update(invoices).set({ paid: true }).where(eq(invoices.order_id, order.id)),
  // A payment cannot cancel a reminder that is already due, so check the status.
  'payment-due': (tx, order) =>
    tx.update(orders).set({ reminded: true }).where(and(eq(orders.id, order.id), eq(orders.status, 'placed'))),
}

const inbox = await Inbox.open(db)

const channel = await (await connect(process.env.TOA_OUTBOX_AMQP!)).createChannel()
channel.on('close', () => process.exit(1))
// One queue with one active consumer keeps the events in order.
await channel.assertQueue('billing', { arguments: { 'x-single-active-consumer': true } })
for (const event of Object.keys(handlers)) {
  await channel.assertExchange(`shop.orders.${event}`, 'fanout')
  await channel.bindQueue('billing', `shop.orders.${event}`, '')
}
// amqplib does not wait for the callback, so a larger prefetch would reorder events.
await channel.prefetch(1)

await channel.consume('billing', async (message) => {
  if (!message) throw new Error('the queue was deleted')
  const { type, messageId } = message.properties
  try {
    const isNew = await db.transaction(async (tx) => {
      if (!(await inbox.claim(tx, 'billing', message))) return false
      await handlers[type](tx, JSON.parse(message.content.toString()))
      return true
    })
    channel.ack(message)
    console.log(isNew ? 'handled' : 'skipped', type, messageId)
  } catch (error) {
    if (!(error instanceof MissingId)) throw error
    console.error('rejected a message that is not from an outbox')
    channel.reject(message, false)
  }
})
