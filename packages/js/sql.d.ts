import type { Cancellation, EmittedEvent, Endpoint, EndpointInput, EndpointKey, InboxMessage, MessageHeaders, Tenant } from './lib/types.js'

export { IdTaken, InvalidSignature, MissingId, nestDeserializer, newSecret, verify } from './lib/types.js'
export type { Cancellation, EmittedEvent, Endpoint, EndpointInput, EndpointKey, InboxMessage, MessageHeaders, Tenant }

// These types are structural, so that you need only the types of the library that you use.

/** The transaction object of your library. This package never commits or rolls it back. */
export type Transaction =
  | { $executeRawUnsafe: unknown; $connect?: never } // Prisma 7
  | { invalidated: boolean; orm: unknown; raw: { sql: unknown } } // Prisma 8, on PostgreSQL
  | { rollback(): never; execute: unknown } // Drizzle
  | { isCompleted(): boolean } // Knex
  | { isTransaction: true; executeQuery: unknown } // Kysely
  | { getRepository: unknown; release: unknown } // TypeORM's EntityManager
  | { isTransactionActive: boolean } // TypeORM's QueryRunner
  | ({ unsafe: unknown } & ({ savepoint: unknown } | { release: unknown })) // postgres.js
  | { getTransactionStatus(): unknown } // pg
  | { beginTransaction(): Promise<void>; getConnection?: never } // mysql2/promise
  | Adapter

/** A transaction that cannot wait for a promise. Calls return and throw synchronously. */
export type SyncTransaction =
  | { inTransaction: boolean; pragma: unknown } // better-sqlite3
  | { rollback(): never; run(query: string): { changes: number } } // Drizzle on better-sqlite3
  | SyncAdapter

/** A pool, root client or transaction. */
export type Database =
  | Transaction
  | SyncTransaction
  | { $executeRawUnsafe: unknown } // Prisma 7
  | { orm: unknown; raw: { sql: unknown } } // Prisma 8, on PostgreSQL
  | { $with: unknown } // Drizzle
  | { raw: unknown; client: unknown } // Knex
  | { executeQuery: unknown } // Kysely
  | { getRepository: unknown } // TypeORM
  | { unsafe: unknown } // postgres.js
  | { totalCount: number } // pg
  | { getConnection(): Promise<unknown> } // mysql2/promise

/**
 * Connects another library. Pass it in place of the transaction.
 *
 * Statements have the database's own placeholders: `$1` on PostgreSQL, `?` on SQLite, and none on
 * MySQL, where they must not be prepared. Values are ASCII strings. Throw the driver's error, or
 * one that has it as its `cause`.
 *
 * A write and its transaction check are sent in one tick, without waiting for results. Run such
 * calls in order and back to back, on the transaction's connection, as drivers do. Throw once the
 * transaction has ended, if its connection may be in another one.
 */
export interface Adapter {
  /** `'mysql'` includes MariaDB. SQLite must be 3.41 or later. */
  dialect: 'postgres' | 'mysql' | 'sqlite'
  /** Returns the rows, as objects or arrays. Column names do not matter, but their order does. */
  query(sql: string, values: string[]): PromiseLike<object[]>
  /** Returns the number of affected rows, or 0 if there is none. */
  execute(sql: string, values: string[]): PromiseLike<number>
  /** Set for a pool or anything else without a transaction. `emit`, `cancel` and `claim` refuse it. */
  isRoot?: boolean
  /** Set if a rollback discards queued statements. Lookups on MySQL then avoid `HANDLER`. */
  isInterruptible?: boolean
  isSync?: false
}

/** An `Adapter` for a synchronous library. */
export interface SyncAdapter extends Pick<Adapter, 'dialect' | 'isRoot'> {
  isSync: true
  query(sql: string, values: string[]): object[]
  execute(sql: string, values: string[]): number
}

/** A named event. Its strings must not contain NUL or lone surrogates. */
export interface Message {
  /** 1 to 128 characters, without whitespace, `*` or `/`. */
  name: string
  /**
   * A JSON value, nested at most 100 levels deep. `toJSON` methods apply, and a `bigint` becomes a
   * string, as does Prisma's `Decimal`. Defaults to null. Together with the headers, at most 16 MiB.
   */
  payload?: unknown
  /**
   * The media type of a binary payload, such as `application/x-protobuf`. `payload` must then be a
   * `Buffer`, `Uint8Array` or `ArrayBuffer`, and is delivered byte for byte.
   */
  contentType?: string
  /** The id of the entity, and the ordering key if the table is ordered: 1 to 255 bytes or an integer. */
  key?: string | number | bigint | null
  /** The customer whose endpoints get the event, stored in the header `toa-tenant`. */
  tenant?: Tenant
  /** Attached to every message, along with the current OpenTelemetry trace context. */
  headers?: MessageHeaders
  /**
   * 1 to 255 bytes. Defaults to a new UUIDv7. While the outbox retains a row with this id and the
   * same name, key, tenant, payload and content type, nothing is written.
   */
  id?: string
  /** The earliest time of delivery. Makes the event unordered. */
  notBefore?: Date
}

/**
 * Writes an event in the transaction. It is delivered only if that commits.
 *
 * @param options.table The outbox table, as `[schema.]table`. Defaults to `outbox`.
 * @param options.integrity Stores a digest, so that the relay rejects the row if it is modified.
 * @returns The event id, which consumers receive as `message_id`.
 * @throws TypeError if there is no transaction or an argument is invalid. Nothing is written.
 * @throws IdTaken if the outbox has a different event with the same `id`.
 */
export function emit(tx: Transaction, event: Message, options?: { table?: string; integrity?: boolean }): Promise<string>
export function emit(tx: SyncTransaction, event: Message, options?: { table?: string; integrity?: boolean }): string

/**
 * Deletes a scheduled event that is not yet due, in the transaction.
 *
 * If the event becomes due before the transaction ends, the relay waits for the outcome.
 *
 * @returns `'cancelled'` if the event was deleted, so that its id can be emitted again.
 * `'may-be-delivered'` if it is due, not scheduled or unknown.
 * @throws TypeError if there is no transaction or an argument is invalid.
 */
export function cancel(tx: Transaction, id: string, options?: { table?: string }): Promise<Cancellation>
export function cancel(tx: SyncTransaction, id: string, options?: { table?: string }): Cancellation

/** Deduplicates messages, so that each consumer processes a message once. */
export class Inbox {
  private constructor()

  /** The inbox table, with one row per consumer and processed message. */
  readonly table: string

  /**
   * Opens the inbox, creating its table if needed. Call this once at startup.
   *
   * @param options.table The inbox table, as `[schema.]table`. Defaults to `inbox`.
   * @throws Error if the table is not an inbox, or if creating it would commit a MySQL transaction.
   */
  static open(db: Database, options?: { table?: string }): Promise<Inbox>

  /**
   * Records the message in the transaction. Acknowledge it after the commit.
   *
   * @param consumer The consumer name, such as `billing`. It must not contain `/`.
   * @returns true if you must process the message in this transaction, false for a duplicate.
   * @throws MissingId if the message has no id or label to deduplicate by.
   * @throws TypeError if there is no transaction or an argument is invalid.
   */
  claim(tx: Transaction, consumer: string, message: InboxMessage | undefined): Promise<boolean>
  claim(tx: SyncTransaction, consumer: string, message: InboxMessage | undefined): boolean

  /** Deletes the records older than `keepDays` (at least 1, default 30), and returns their number. */
  prune(db: Database, options?: { keepDays?: number }): Promise<number>
}

/** The webhooks that customers register. Every method is confined to one tenant. */
export class Endpoints {
  /**
   * @param options.table The table that the sink's `endpoints` names, as `[schema.]table`. Defaults
   * to `webhook_endpoints`. `toa-outbox init` creates it.
   */
  constructor(options?: { table?: string })

  readonly table: string

  /**
   * Creates or updates the endpoint in the transaction. This also enables an endpoint that the relay
   * has disabled. Other columns of its row are kept.
   *
   * @throws IdTaken if another tenant has this id.
   * @throws TypeError if there is no transaction or the endpoint is invalid.
   */
  save(tx: Transaction, endpoint: EndpointInput): Promise<void>
  save(tx: SyncTransaction, endpoint: EndpointInput): void

  /** Deletes the tenant's endpoint in the transaction. Returns false if there is none. */
  delete(tx: Transaction, key: EndpointKey): Promise<boolean>
  delete(tx: SyncTransaction, key: EndpointKey): boolean

  /** Returns the tenant's endpoint, or null if there is none. This needs no transaction. */
  get(db: Database, key: EndpointKey): Promise<Endpoint | null>

  /** Returns the tenant's endpoints, sorted by id. This needs no transaction. */
  list(db: Database, filter: { tenant: Tenant }): Promise<Endpoint[]>
}

/**
 * Returns a view of a Drizzle, TypeORM or postgres.js client, whose transaction objects are refused
 * by `emit`, `cancel` and `claim` once their callback has ended.
 *
 * Without it, these libraries can let a branch that outlives its callback write in the enclosing
 * transaction, or in the next one on the same connection.
 */
export function guard<Client extends Database>(db: Client): Client

/**
 * Test helper that returns the events committed during `work`, in write order.
 *
 * No broker is needed. Events from concurrent writers are included, so give parallel tests
 * separate databases.
 *
 * @param db A pool or root client. Pass a transaction to see its uncommitted events.
 */
export function emitted<Payload = any>(db: Database, work: () => unknown, options?: { table?: string }): Promise<EmittedEvent<Payload>[]>

/**
 * Test helper that deletes the outbox's events, delivered or not, its key counters, and the inbox's
 * records. Rejects if `table` is not an outbox.
 *
 * @param options.inbox The inbox table, which need not exist. Defaults to `inbox`.
 */
export function reset(db: Database, options?: { table?: string; inbox?: string }): Promise<void>
