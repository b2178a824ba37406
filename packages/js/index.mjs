export { Outbox, IdTaken, Inbox, MissingId, Endpoints, newSecret, verify, InvalidSignature, nestDeserializer, emitted, reset } from './index.js'
