import type { Cancellation, InboxMessage, MessageHeaders } from './lib/types.js'

export { IdTaken, MissingId } from './lib/types.js'
export type { Cancellation, InboxMessage, MessageHeaders }

/** A `pg` client or a `mysql2/promise` connection. This package never commits or rolls it back. */
export type Connection = { getTransactionStatus(): unknown } | { beginTransaction(): Promise<void>; getConnection?: never }

/** A pool of `pg` or `mysql2/promise`. */
export type Pool = { readonly totalCount: number } | { getConnection(): Promise<unknown> }

/** A named event. Its strings must not contain NUL or lone surrogates. */
export interface Message {
  /** 1 to 128 characters, without whitespace, `*` or `/`. */
  name: string
  /**
   * A JSON value, nested at most 100 levels deep. `toJSON` methods apply. Defaults to null. Together
   * with the headers, at most 16 MiB.
   */
  payload?: unknown
  /**
   * The media type of a binary payload, such as `application/x-protobuf`. `payload` must then be a
   * `Buffer`, `Uint8Array` or `ArrayBuffer`, and is delivered byte for byte.
   */
  contentType?: string
  /** The id of the entity, and the ordering key if the table is ordered: 1 to 255 bytes or an integer. */
  key?: string | number | bigint | null
  /** Attached to every message, along with the current OpenTelemetry trace context. */
  headers?: MessageHeaders
  /**
   * 1 to 255 bytes. Defaults to a new UUIDv7. While the outbox retains a row with this id and the
   * same name, key, payload and content type, nothing is written.
   */
  id?: string
  /** The earliest time of delivery. Makes the event unordered. */
  notBefore?: Date
}

/**
 * Writes an event in the connection's transaction. It is delivered only if that commits.
 *
 * @param options.table The outbox table, as `[schema.]table`. Defaults to `outbox`.
 * @param options.integrity Stores a digest, so that the relay rejects the row if it is modified.
 * @returns The event id, which consumers receive as `message_id`.
 * @throws TypeError if there is no transaction or an argument is invalid. Nothing is written.
 * @throws Error if the payload is binary, and the table has not been migrated for that.
 * @throws IdTaken if the outbox has a different event with the same `id`.
 */
export function emit(connection: Connection, event: Message, options?: { table?: string; integrity?: boolean }): Promise<string>

/**
 * Deletes a scheduled event that is not yet due, in the connection's transaction.
 *
 * If the event becomes due before the transaction ends, the relay waits for the outcome.
 *
 * @returns `'cancelled'` if the event was deleted, so that its id can be emitted again.
 * `'may-be-delivered'` if it is due, not scheduled or unknown.
 * @throws TypeError if there is no transaction or an argument is invalid.
 */
export function cancel(connection: Connection, id: string, options?: { table?: string }): Promise<Cancellation>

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
  static open(source: Connection | Pool, options?: { table?: string }): Promise<Inbox>

  /**
   * Records the message in the connection's transaction. Acknowledge it after the commit.
   *
   * @param consumer The consumer name, such as `billing`. It must not contain `/`.
   * @returns true if you must process the message in this transaction, false for a duplicate.
   * @throws MissingId if the message has no id or label to deduplicate by.
   * @throws TypeError if there is no transaction or an argument is invalid.
   */
  claim(connection: Connection, consumer: string, message: InboxMessage | undefined): Promise<boolean>

  /** Deletes the records older than `keepDays` (at least 1, default 30), and returns their number. */
  prune(source: Connection | Pool, options?: { keepDays?: number }): Promise<number>
}
