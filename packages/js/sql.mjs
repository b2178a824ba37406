export { emit, cancel, IdTaken, Inbox, MissingId, guard, verify, InvalidSignature, nestDeserializer, emitted, reset } from './sql.js'
