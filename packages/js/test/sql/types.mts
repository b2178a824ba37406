import type * as mysql from 'mysql2/promise'
import type * as pg from 'pg'
import { cancel, emit, Inbox, type Cancellation } from 'toa-outbox/sql'

declare const connection: pg.Client | pg.PoolClient | mysql.Connection | mysql.PoolConnection
declare const pgPool: pg.Pool
declare const mysqlPool: mysql.Pool

const id: string = await emit(connection, { name: 'placed', key: 7, notBefore: new Date() }, { integrity: true })
await emit(connection, { name: 'placed', payload: new Uint8Array(1), contentType: 'application/avro' })
const result: Cancellation = await cancel(connection, id, { table: 'shop.outbox' })
const inbox = await Inbox.open(pgPool)
const isNew: boolean = await inbox.claim(connection, 'billing', { row: id, label: 'placed' })
const pruned: number = await inbox.prune(mysqlPool, { keepDays: 7 })

// @ts-expect-error A pool has no transaction.
await emit(pgPool, { name: 'placed' })
// @ts-expect-error A pool has no transaction.
await emit(mysqlPool, { name: 'placed' })
