import { after } from 'node:test'
import { MongoClient, ObjectId } from 'mongodb'
import { Outbox } from 'toa-outbox'

export interface Order {
  _id: ObjectId
  total: number
}

const client = new MongoClient(process.env.MONGODB_URI!)
export const outbox = await Outbox.open(client.db(), 'tested')
after(() => client.close())

export const place = ({ total }: { total: number }) =>
  client.withSession((session) =>
    session.withTransaction(async () => {
      const order = { _id: new ObjectId(), total }
      await outbox.emit(session, { name: 'placed', payload: order, key: order._id })
    })
  )
