import { createRequire } from 'node:module'
import { emit, type Database, type Transaction } from 'toa-outbox/sql'

export interface Order {
  id: number
  total: number
}

const { pool, transaction } = createRequire(import.meta.url)(process.env.DRIVERS!)
export const db: Database & { end(): unknown } = pool

export const place = ({ total }: { total: number }) =>
  transaction((tx: Transaction) => emit(tx, { name: 'placed', payload: { id: 7, total }, key: 7 }))
