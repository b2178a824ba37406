export { emit, cancel, IdTaken, Inbox, MissingId, Endpoints, newSecret, guard, verify, InvalidSignature, nestDeserializer, emitted, reset } from './sql.js'
