import express from 'express'
import mongoose from 'mongoose'
import { Outbox } from 'toa-outbox'

const { MONGODB_URI = 'mongodb://localhost/shop?replicaSet=rs0', PORT = 3000 } = process.env

const Order = mongoose.model('Order', {
  total: { type: Number, required: true, min: 0 },
  status: { type: String, enum: ['placed', 'paid', 'shipped'], default: 'placed' },
})

await mongoose.connect(MONGODB_URI)
await Order.init()
const outbox = await Outbox.open(mongoose.connection, 'orders', { ordered: true })

/** Saves the order and emits an event named after its status. */
async function save(order, session) {
  await order.save({ session })
  await outbox.emit(session, { name: order.status, payload: order, key: order._id })
  return order
}

const httpError = (status, message) => Object.assign(new Error(message), { status })

/** Returns a handler that moves an order from one status to the next. */
const advance = (from, to) => async (request, response) => {
  const order = await mongoose.connection.transaction(async (session) => {
    // Load the order inside the transaction, so that a retry sees its current state.
    const order = await Order.findById(request.params.id).session(session)
    if (!order) throw httpError(404, 'order not found')
    if (order.status !== from) throw httpError(409, `order is ${order.status}, not ${from}`)
    order.status = to
    return save(order, session)
  })
  response.json(order)
}

const app = express()
app.use(express.json())

app.post('/orders', async (request, response) => {
  const order = await mongoose.connection.transaction((session) => save(new Order({ total: request.body?.total }), session))
  response.status(201).json(order)
})
app.post('/orders/:id/pay', advance('placed', 'paid'))
app.post('/orders/:id/ship', advance('paid', 'shipped'))

app.use((error, request, response, next) => {
  const status = ['ValidationError', 'CastError'].includes(error.name) ? 400 : error.status
  if (status) response.status(status).json({ error: error.message })
  else next(error)
})

const server = app.listen(PORT, '127.0.0.1', (error) => {
  if (error) throw error
  console.log(`Listening on http://127.0.0.1:${server.address().port}`)
})
