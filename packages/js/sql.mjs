export { emit, cancel, IdTaken, Inbox, MissingId, guard, verify, InvalidSignature, emitted, reset } from './sql.js'
