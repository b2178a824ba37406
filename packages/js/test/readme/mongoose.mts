import mongoose from 'mongoose'
import { Outbox } from 'toa-outbox'

export interface Order {
  _id: mongoose.Types.ObjectId
  total: number
}

const Order = mongoose.model('Tested', new mongoose.Schema<Order>({ total: Number }))
await mongoose.connect(process.env.MONGODB_URI!)
export const outbox = await Outbox.open(mongoose.connection, 'tested')
export const client = mongoose.connection

export const place = (fields: { total: number }) =>
  mongoose.connection.transaction(async (session) => {
    const order = await new Order(fields).save({ session })
    await outbox.emit(session, { name: 'placed', payload: order, key: order._id })
  })
