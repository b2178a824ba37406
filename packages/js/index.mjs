export { Outbox, IdTaken, Inbox, MissingId, verify, InvalidSignature, nestDeserializer, emitted, reset } from './index.js'
