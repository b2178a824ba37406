'use strict'

const { newSecret } = require('./lib/endpoint')
const { MissingId } = require('./lib/identity')
const { nestDeserializer } = require('./lib/nest')
const { IdTaken } = require('./lib/outbox')
const { Endpoints } = require('./lib/sql/endpoints')
const { guard } = require('./lib/sql/guard')
const { Inbox } = require('./lib/sql/inbox')
const { cancel, emit } = require('./lib/sql/outbox')
const { emitted, reset } = require('./lib/sql/testing')
const { InvalidSignature, verify } = require('./lib/webhook')

module.exports = { emit, cancel, IdTaken, Inbox, MissingId, Endpoints, newSecret, guard, verify, InvalidSignature, nestDeserializer, emitted, reset }
