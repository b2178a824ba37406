'use strict'

const { emitted, reset } = require('./lib/testing')
const { Inbox, MissingId } = require('./lib/inbox')
const { IdTaken, Outbox } = require('./lib/outbox')
const { InvalidSignature, verify } = require('./lib/webhook')

module.exports = { Outbox, IdTaken, Inbox, MissingId, verify, InvalidSignature, emitted, reset }
