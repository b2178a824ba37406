export { Outbox, IdTaken, Inbox, MissingId, verify, InvalidSignature, emitted } from './index.js'
