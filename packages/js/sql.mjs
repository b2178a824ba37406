export { emit, cancel, IdTaken, Inbox, MissingId } from './sql.js'
