import { createRequire } from 'node:module'
import { after } from 'node:test'
import { emit, type Database, type Transaction } from 'toa-outbox/sql'

export interface Order {
  id: number
  total: number
}

const { pool, transaction } = createRequire(import.meta.url)(process.env.DRIVERS!)
export const db: Database = pool
after(() => pool.end())

export const place = ({ total }: { total: number }) =>
  transaction((tx: Transaction) => emit(tx, { name: 'placed', payload: { id: 7, total }, key: 7 }))
