'use strict'

// Properties of the payload rule that need no database.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { Mongoose, Schema } = require('mongoose')

const { encode } = require('../lib/sql/json')
const { createGenerator } = require('./random-payloads')

const publish = (payload) => JSON.parse(encode(payload, 'payload'))
const mongoose = new Mongoose({ autoCreate: false, autoIndex: false })
const hidden = { type: String, select: false }

test('random payloads are encoded as their JSON', () => {
  const generate = createGenerator(1)
  for (let round = 0; round < 2000; round++) {
    const { value, json } = generate()
    assert.equal(encode(value, 'payload'), JSON.stringify(json), `round ${round}`)
  }
})

test('a refusal names the field, wherever it is', () => {
  const refusals = [
    [NaN, 'JSON cannot represent NaN'],
    [{ toJSON: () => Infinity }, 'JSON cannot represent Infinity'],
    [new Date(NaN), 'it is an invalid Date'],
    [{ toJSON: () => new Date(NaN) }, 'it is an invalid Date'],
    ['a\0', 'it contains NUL or a lone surrogate'],
    ['🍵\ud800', 'it contains NUL or a lone surrogate'],
    [{ '\udc00': undefined }, 'the name of a field contains NUL or a lone surrogate'],
    [{ then() {} }, 'it is a promise'],
    [new Set(), 'JSON has no Set type'],
    [new Map([[1, 1]]), 'it is a Map with a key that is not a string'],
    [{ [Symbol.toStringTag]: 'Tagged' }, 'JSON has no Object type'],
    [{ async *[Symbol.asyncIterator]() {} }, 'JSON has no Object type'],
    [{ $__: {}, _doc: {} }, 'it has the internals of a Mongoose document'],
  ]

  const generate = createGenerator(2)
  for (const [planted, reason] of refusals) {
    for (let round = 0; round < 100; round++) {
      const { value, path } = generate({ value: planted })
      const expected = `${['payload', ...path].join('.')} cannot be stored because ${reason}`
      assert.throws(() => publish(value), (error) => error instanceof TypeError && error.message.startsWith(expected), expected)
    }
  }
})

test('lone surrogates are refused without String.prototype.isWellFormed', { skip: !''.isWellFormed }, (t) => {
  const { isWellFormed } = String.prototype
  t.after(() => (String.prototype.isWellFormed = isWellFormed))
  String.prototype.isWellFormed = undefined

  assert.equal(publish('🍵'), '🍵')
  assert.throws(() => publish('\ud800'), /lone surrogate/)
})

test('a name is hidden only at the path and in the schema that hide it', () => {
  const part = (code) => new Schema({ code, inner: { code: String, pin: hidden } }, { _id: false })
  const Model = mongoose.model('Parts', new Schema({ _id: Number, open: [part(String)], closed: [part(hidden)] }))

  const parts = ['a', 'b'].map((code) => ({ code, inner: { code, pin: 'hunter2' } }))
  const open = ['a', 'b'].map((code) => ({ code, inner: { code } }))
  const closed = open.map(({ inner }) => ({ inner }))
  assert.deepEqual(publish(new Model({ _id: 1, open: parts, closed: parts })), { _id: 1, open, closed })
})

test('a field is hidden as soon as its schema says so', () => {
  const Model = mongoose.model('Changing', new Schema({ _id: Number, code: String }))
  const document = new Model({ _id: 1, code: 'a' })
  assert.deepEqual(publish(document), { _id: 1, code: 'a' })

  Model.schema.path('code').select(false)
  assert.deepEqual(publish(document), { _id: 1 })
})

test('a document that the getter of an element returns keeps its fields hidden', () => {
  const User = mongoose.model('User', new Schema({ _id: Number, hash: hidden }))
  const user = new User({ _id: 1, hash: 'hunter2' })
  const transform = (team) => ({ hashes: Array.from(team.members, ({ hash }) => hash) })
  const Team = mongoose.model('Team', new Schema({ members: [{ type: Number, get: () => user }] }, { toJSON: { transform } }))

  assert.deepEqual(publish(new Team({ members: [1] })), { hashes: [null] })
})
