'use strict'

const { newSecret } = require('./lib/endpoint')
const { Endpoints } = require('./lib/endpoints')
const { emitted, reset } = require('./lib/testing')
const { MissingId } = require('./lib/identity')
const { Inbox } = require('./lib/inbox')
const { nestDeserializer } = require('./lib/nest')
const { IdTaken, Outbox } = require('./lib/outbox')
const { InvalidSignature, verify } = require('./lib/webhook')

module.exports = { Outbox, IdTaken, Inbox, MissingId, Endpoints, newSecret, verify, InvalidSignature, nestDeserializer, emitted, reset }
