'use strict'

const { MissingId } = require('./lib/identity')
const { nestDeserializer } = require('./lib/nest')
const { IdTaken } = require('./lib/outbox')
const { guard } = require('./lib/sql/guard')
const { Inbox } = require('./lib/sql/inbox')
const { cancel, emit } = require('./lib/sql/outbox')
const { emitted, reset } = require('./lib/sql/testing')
const { InvalidSignature, verify } = require('./lib/webhook')

module.exports = { emit, cancel, IdTaken, Inbox, MissingId, guard, verify, InvalidSignature, nestDeserializer, emitted, reset }
