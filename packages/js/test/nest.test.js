'use strict'

const assert = require('node:assert/strict')
const { test } = require('node:test')

const { nestDeserializer } = require('toa-outbox')

test('the pattern is the full event name, whatever the body contains', () => {
  for (const data of [{ id: 7, pattern: 'plaid', data: 1 }, [1], 'text', null]) {
    const packet = nestDeserializer.deserialize(data, { appId: 'shop.orders', type: 'order.placed', messageId: 'a' })
    assert.deepEqual(packet, { pattern: 'shop.orders.order.placed', data })
  }
})

test("the packets of Nest's own clients are unchanged", () => {
  const request = { pattern: { cmd: 'sum' }, data: [1, 2], id: 'a' }
  assert.deepEqual(nestDeserializer.deserialize(request, { replyTo: 'replies' }), request)
})

test('other messages have no pattern', () => {
  for (const data of [{ id: 7 }, 'text', null]) {
    assert.deepEqual(nestDeserializer.deserialize(data, { type: 'placed' }), { pattern: undefined, data })
  }
})
