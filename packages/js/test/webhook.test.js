'use strict'

const assert = require('node:assert/strict')
const { createHmac } = require('node:crypto')
const { test } = require('node:test')

const { InvalidSignature, verify } = require('toa-outbox')

const [id, body, secret] = ['batch_1', '[]', `whsec_${btoa('key')}`]
const timestamp = String(Math.floor(Date.now() / 1000))
const sign = (time) => `v1,${createHmac('sha256', 'key').update(`${id}.${time}.${body}`).digest('base64')}`
const signature = sign(timestamp)
const signed = { 'webhook-id': id, 'webhook-timestamp': timestamp, 'webhook-signature': signature }

test('verify accepts all supported header and body types', async () => {
  const capitals = { 'Webhook-Id': id, 'Webhook-Timestamp': timestamp, 'Webhook-Signature': signature }
  for (const headers of [signed, capitals, new Headers(signed)]) {
    verify(headers, body, secret)
    verify(headers, Buffer.from(body), secret)
    verify(headers, await new Response(body).arrayBuffer(), secret)
  }
})

test('the timestamp tolerance is five minutes in both directions', (t) => {
  let now
  t.mock.method(Date, 'now', () => now)
  const check = (minutes) => {
    now = (Number(timestamp) + minutes * 60) * 1000
    verify(signed, body, secret)
  }
  for (const minutes of [-4.9, 4.9]) check(minutes)
  for (const minutes of [-5.1, 5.1]) assert.throws(() => check(minutes), /five minutes/)
})

test('a missing or malformed timestamp is rejected', () => {
  for (const time of [undefined, '', 'now']) {
    const headers = { 'webhook-id': id, 'webhook-timestamp': time, 'webhook-signature': sign(time) }
    assert.throws(() => verify(headers, body, secret), InvalidSignature)
  }
})

test('InvalidSignature has status 401', () => {
  for (const [headers, reason] of [[{}, /not signed/], [{ ...signed, 'webhook-id': 'other' }, /does not match/]]) {
    assert.throws(() => verify(headers, body, secret), { name: 'InvalidSignature', status: 401, statusCode: 401, message: reason })
  }
})

test('invalid arguments throw TypeError without leaking the secret', () => {
  assert.throws(() => verify(signed, JSON.parse(body), secret), /TypeError.*raw request body/)
  for (const other of [undefined, '', 'whsec_', 'whsec_hunter2!', 'hunter2']) {
    assert.throws(() => verify(signed, body, other), (error) => /TypeError.*secret/.test(error) && !/hunter2/.test(error))
  }
})
