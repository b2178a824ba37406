import type { ClientSession, Collection, Db, Document, UUID } from 'mongodb'
import type { Cancellation, EmittedEvent, Endpoint, EndpointInput, EndpointKey, EventId, InboxMessage, MessageHeaders, Tenant } from './lib/types.js'

export * from './lib/types.js'

// These types are structural, because Mongoose may use another version of `mongodb` than you do.

/** A Mongoose connection, such as `mongoose.connection`. Requires Mongoose 8 or later. */
export interface MongooseConnection<S = Session> {
  asPromise(): Promise<unknown>
  startSession(): Promise<S>
  transaction(work: (session: S) => Promise<unknown>): Promise<unknown>
}

/** A `ClientSession` of the driver or of Mongoose. */
export interface Session {
  inTransaction(): boolean
}

/** The options that named events and entity changes share. */
export interface EventOptions {
  /** The customer whose endpoints get the event, stored in the header `toa-tenant`. */
  tenant?: Tenant
  headers?: MessageHeaders
  /**
   * The event id. Defaults to a new UUIDv7. While the outbox retains the event, emitting it again
   * with this id writes nothing, and emitting a different event throws `IdTaken`. The tenant is
   * part of the event. The comparison ignores other headers, `notBefore` and field order.
   */
  id?: EventId
  /**
   * The earliest time of delivery. A scheduled event is never ordered by key, even if this time is
   * in the past.
   */
  notBefore?: Date
}

/** A named event. */
export interface Message extends EventOptions {
  /**
   * The event name, such as `placed`: 1 to 128 characters, without whitespace, `*` or `/`.
   * Consumers receive it as the message's `type`.
   */
  name: string
  /** The message body, as `JSON.stringify` gives it. Dates, bytes and BSON values keep their types. Defaults to null. */
  payload?: unknown
  /**
   * The media type of a binary payload, such as `application/x-protobuf`. `payload` must then be a
   * `Buffer`, `Uint8Array` or `ArrayBuffer`, and is delivered byte for byte.
   */
  contentType?: string
  /**
   * The id of the entity the event refers to, such as `order._id`. Defaults to null. In an ordered
   * outbox, it must be a string of 1 to 255 bytes, an ObjectId, a UUID or an integer.
   */
  key?: unknown
}

/** An entity change, published as `created`, `updated` or `deleted`, and under custom labels. */
export interface Change extends EventOptions {
  /** The document before the change, or null for an insert. */
  before: Document | null
  /** The document after the change. For a delete, its last state with `_deleted: new Date()`. */
  after: Document
}

/** Writes events inside your transactions. The `toa-outbox` sidecar delivers them. */
export class Outbox {
  private constructor()

  /** The outbox collection. */
  readonly rows: Collection

  /** The sequence counters of the keys, if the outbox is ordered. */
  readonly counters?: Collection

  /**
   * Opens the outbox for a collection, creating it if needed. Call this once at startup, outside
   * any transaction.
   *
   * @param collection The name of the entity collection, such as `orders`.
   * @param options.outbox The name of the outbox collection. Defaults to `<collection>_outbox`.
   *   Unless it ends in `_outbox`, the relay needs a `[[component]]` that declares it.
   * @param options.ordered Numbers each key's events in commit order, for sinks with
   * `order = "key"`. The key is a named event's `key`, or a change's `after._id`. Transactions that
   * emit for the same key conflict and are retried. The counters are stored in `<outbox>_keys`.
   * Defaults to false.
   * @param options.idField The field of `after` that is the ordering key of a change. It should match
   * the first of the relay's `entity_fields`. Defaults to `_id`.
   * @throws TypeError if `collection` is not a string.
   * @throws Error if MongoDB is a standalone server, which does not support transactions.
   */
  static open(db: Db | MongooseConnection<any>, collection: string, options?: { outbox?: string; ordered?: boolean; idField?: string }): Promise<Outbox>

  /**
   * Writes an event in the session's transaction. It is delivered only if the transaction commits.
   *
   * If OpenTelemetry is installed, the current trace context is added to the headers. Explicit
   * headers take precedence.
   *
   * @returns The event id. Consumers receive its string form as `message_id`.
   * @throws TypeError if the session is not in a transaction or the event is invalid, for example
   * if it contains a promise. Nothing is written.
   * @throws IdTaken if the outbox has a different event with the same `id`.
   */
  emit<Id extends EventId>(session: Session, event: (Message | Change) & { id: Id }): Promise<Id>
  emit(session: Session, event: (Message | Change) & { id?: undefined }): Promise<UUID>
  emit(session: Session, event: Message | Change): Promise<EventId>

  /**
   * Deletes a scheduled event that is not yet due, in the session's transaction. Its id can then be
   * used again.
   *
   * @returns `'cancelled'` if the event will not be delivered once the transaction commits. It must
   * be due later than the transaction can last: the server's `transactionLifetimeLimitSeconds` plus
   * half of that (at most 60 s more), or 90 s by default. Otherwise `'may-be-delivered'`: the event
   * was deleted but is due sooner, or it is already due, not scheduled or unknown.
   * @throws TypeError if the session is not in a transaction or the id is invalid.
   */
  cancel(session: Session, id: EventId): Promise<Cancellation>
}

/** Deduplicates messages, so that each consumer processes a message once. */
export class Inbox<S = ClientSession> {
  private constructor()

  /** The inbox collection, with one record per consumer and processed message. */
  readonly records: Collection

  /**
   * Opens the inbox, creating its collection and TTL index if needed. Call this once at startup.
   *
   * @param options.collection The name of the inbox collection. Defaults to `inbox`.
   * @param options.keepDays The deduplication window in days, at least 1. A duplicate that arrives
   * later is processed again. If omitted, a new inbox uses 30 and an existing one is unchanged. If
   * the user lacks the `collMod` privilege, the window is unchanged and a warning gives the command
   * for an administrator to run.
   * @throws Error if MongoDB is a standalone server, if the collection contains other documents
   * (the TTL index would delete them), or if the index is missing and the user cannot create it.
   */
  static open(db: Db, options?: { collection?: string; keepDays?: number }): Promise<Inbox>
  /** Opens the inbox on a Mongoose connection. `once` then uses `connection.transaction`. */
  static open<S>(connection: MongooseConnection<S>, options?: { collection?: string; keepDays?: number }): Promise<Inbox<S>>

  /**
   * Runs `work` unless this consumer has already processed the message. Acknowledge the message
   * afterwards, whether the result is true or false.
   *
   * The writes that `work` makes in its session commit atomically with the inbox record. `work` is
   * retried on transient transaction errors, so it must have no side effects outside the session.
   * If it throws, the transaction is aborted and the error is rethrown.
   *
   * @param consumer The consumer name, such as `billing`. It must not contain `/`.
   * @returns true if `work` ran and committed, false if the message is a duplicate.
   * @throws MissingId if the message has no id or label to deduplicate by.
   * @throws TypeError if `work` does not return a promise. The transaction is aborted.
   */
  once(consumer: string, message: InboxMessage | undefined, work: (session: S) => PromiseLike<unknown>): Promise<boolean>
}

/** The webhooks that customers register. Every method is confined to one tenant. */
export class Endpoints {
  private constructor()

  /** The collection, with one document per endpoint. */
  readonly records: Collection

  /**
   * Opens the collection that the sink's `endpoints` names. Call this once at startup.
   *
   * @param options.collection Defaults to `webhook_endpoints`.
   * @throws Error if MongoDB is a standalone server, which does not support transactions.
   */
  static open(db: Db | MongooseConnection<any>, options?: { collection?: string }): Promise<Endpoints>

  /**
   * Creates or updates the endpoint in the transaction. This also enables an endpoint that the relay
   * has disabled. Other fields of its document are kept.
   *
   * @throws IdTaken if another tenant has this id.
   * @throws TypeError if there is no transaction or the endpoint is invalid.
   */
  save(session: Session, endpoint: EndpointInput): Promise<void>

  /** Deletes the tenant's endpoint in the transaction. Returns false if there is none. */
  delete(session: Session, key: EndpointKey): Promise<boolean>

  /** Returns the tenant's endpoint, or null if there is none. This needs no transaction. */
  get(session: Session | null, key: EndpointKey): Promise<Endpoint | null>

  /** Returns the tenant's endpoints, sorted by id. This needs no transaction. */
  list(session: Session | null, filter: { tenant: Tenant }): Promise<Endpoint[]>
}

/**
 * Test helper that returns the events committed during `work`, in write order.
 *
 * Events are read from MongoDB, so no broker is needed. Rolled-back events are excluded, and a
 * retried transaction counts once. Events from concurrent writers are included, so give parallel
 * tests separate databases.
 */
export function emitted<Payload = any>(outbox: Outbox, work: () => unknown): Promise<EmittedEvent<Payload>[]>

/** Test helper that deletes an outbox's events, delivered or not, and its key counters, or an inbox's records. */
export function reset(source: Outbox | Inbox<any>): Promise<void>
