export { Outbox, IdTaken, Inbox, MissingId, verify, InvalidSignature, emitted, reset } from './index.js'
