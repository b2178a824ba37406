'use strict'

const { MissingId } = require('./lib/inbox')
const { IdTaken } = require('./lib/outbox')
const { Inbox } = require('./lib/sql/inbox')
const { cancel, emit } = require('./lib/sql/outbox')

module.exports = { emit, cancel, IdTaken, Inbox, MissingId }
