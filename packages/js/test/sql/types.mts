import type BetterSqlite3 from 'better-sqlite3'
import type { BetterSQLite3Database } from 'drizzle-orm/better-sqlite3'
import type { MySql2Database } from 'drizzle-orm/mysql2'
import type { NodePgDatabase } from 'drizzle-orm/node-postgres'
import type { PostgresJsDatabase } from 'drizzle-orm/postgres-js'
import type { Knex } from 'knex'
import type { Kysely } from 'kysely'
import type * as mysql from 'mysql2/promise'
import type * as pg from 'pg'
import type postgres from 'postgres'
import type { Prisma, PrismaClient } from 'prisma-postgresql'
import type { DataSource } from 'typeorm'
import { cancel, emit, emitted, Endpoints, guard, Inbox, newSecret, reset, type Adapter, type Cancellation, type EmittedEvent } from 'toa-outbox/sql'

declare const connection: pg.Client | pg.PoolClient | mysql.Connection | mysql.PoolConnection
declare const pgPool: pg.Pool
declare const mysqlPool: mysql.Pool
declare const prisma: PrismaClient
declare const drizzlePg: NodePgDatabase
declare const drizzlePostgresJs: PostgresJsDatabase
declare const drizzleMysql: MySql2Database
declare const drizzleSqlite: BetterSQLite3Database
declare const knex: Knex
declare const kysely: Kysely<{ orders: { id: number } }>
declare const typeorm: DataSource
declare const sql: postgres.Sql
declare const sqlite: BetterSqlite3.Database
declare const adapter: Adapter

const event = { name: 'placed' }
const message = { row: 'r', label: 'placed' }

const id: string = await emit(connection, { name: 'placed', key: 7, notBefore: new Date() }, { integrity: true })
await emit(connection, { name: 'placed', payload: new Uint8Array(1), contentType: 'application/avro' })
const result: Cancellation = await cancel(connection, id, { table: 'shop.outbox' })
const inbox = await Inbox.open(pgPool)
const isNew: boolean = await inbox.claim(connection, 'billing', message)

// `then` checks that the call is asynchronous.
prisma.$transaction((tx) => emit(tx, event).then())
prisma.$transaction((tx: Prisma.TransactionClient) => emit(tx, event).then())
prisma.$extends({}).$transaction((tx) => emit(tx, event).then())
guard(drizzlePg).transaction((tx) => emit(tx, event).then())
drizzlePostgresJs.transaction((tx) => emit(tx, event).then())
drizzleMysql.transaction((tx) => emit(tx, event).then())
knex.transaction((tx) => emit(tx, event).then())
kysely.transaction().execute((tx) => emit(tx, event).then())
emit(await kysely.startTransaction().execute(), event).then()
guard(typeorm).transaction((tx) => emit(tx, event).then())
emit(typeorm.createQueryRunner(), event).then()
guard(sql).begin((tx) => emit(tx, event).then())
emit(await sql.reserve(), event).then()
emit(adapter, event).then()

const direct: [string, Cancellation, boolean] = [emit(sqlite, event), cancel(sqlite, id), inbox.claim(sqlite, 'billing', message)]
drizzleSqlite.transaction((tx): [string, Cancellation, boolean] => [emit(tx, event), cancel(tx, id), inbox.claim(tx, 'billing', message)])

for (const db of [pgPool, mysqlPool, prisma, drizzlePg, drizzlePostgresJs, drizzleMysql, drizzleSqlite, knex, kysely, typeorm, sql, sqlite] as const) {
  const pruned: number = await (await Inbox.open(db)).prune(db, { keepDays: 7 })
  const events: EmittedEvent[] = await emitted(db, () => reset(db))
}

// None of these has a transaction.
// @ts-expect-error
emit(pgPool, event)
// @ts-expect-error
emit(mysqlPool, event)
// @ts-expect-error
emit(prisma, event)
// @ts-expect-error
emit(drizzlePg, event)
// @ts-expect-error
emit(drizzleSqlite, event)
// @ts-expect-error
emit(knex, event)
// @ts-expect-error
emit(kysely, event)
// @ts-expect-error
emit(typeorm, event)
// @ts-expect-error
emit(sql, event)

const endpoints = new Endpoints({ table: 'hooks' })
await emit(connection, { ...event, tenant: 'acme' })
await endpoints.save(connection, { id: 'ep_1', tenant: 'acme', url: 'https://a.example', secrets: newSecret() })
for (const endpoint of await endpoints.list(pgPool, { tenant: 'acme' })) endpoints.delete(sqlite, endpoint) satisfies boolean
// @ts-expect-error: a pool has no transaction
await endpoints.delete(pgPool, { id: 'ep_1', tenant: 'acme' })
