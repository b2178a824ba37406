import { and, eq } from 'drizzle-orm'
import express from 'express'
import { cancel, emit } from 'toa-outbox/sql'
import { z } from 'zod'
import { db } from './db.js'
import { orders } from './schema.js'

const { PORT = 3000, REMINDER_SECONDS = 3600 } = process.env

const NewOrder = z.object({ total_cents: z.int32().positive() })

const app = express()
app.use(express.json())

app.post('/orders', async (request, response) => {
  const input = NewOrder.safeParse(request.body)
  if (!input.success) return response.status(400).json({ error: z.prettifyError(input.error) })

  const notBefore = new Date(Date.now() + Number(REMINDER_SECONDS) * 1000)
  const order = await db.transaction(async (tx) => {
    const [order] = await tx.insert(orders).values(input.data).returning()
    await emit(tx, { name: 'placed', payload: order, key: order.id })
    await emit(tx, { name: 'payment-due', payload: order, key: order.id, id: `reminder-${order.id}`, notBefore })
    return order
  })
  response.status(201).json(order)
})

app.post('/orders/:id/payment', async (request, response) => {
  const id = z.uuid().safeParse(request.params.id)
  if (!id.success) return response.status(400).json({ error: z.prettifyError(id.error) })

  const paid = await db.transaction(async (tx) => {
    const unpaid = and(eq(orders.id, id.data), eq(orders.status, 'placed'))
    const [order] = await tx.update(orders).set({ status: 'paid' }).where(unpaid).returning()
    if (!order) return undefined
    await emit(tx, { name: 'paid', payload: order, key: order.id })
    const reminder = await cancel(tx, `reminder-${order.id}`)
    return { ...order, reminder_cancelled: reminder === 'cancelled' }
  })
  if (!paid) return response.status(409).json({ error: 'order does not exist or is already paid' })
  response.json(paid)
})

app.listen(Number(PORT), '127.0.0.1', (error) => {
  if (error) throw error
  console.log(`Listening on http://127.0.0.1:${PORT}`)
})
