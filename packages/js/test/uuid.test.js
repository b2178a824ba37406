'use strict'

const assert = require('node:assert/strict')
const { test } = require('node:test')

const { uuid7, uuid7Text } = require('../lib/uuid')

test('ids are increasing UUIDv7s, even if the clock stops or moves backwards', (t) => {
  const start = 0x01a2c35bffff
  let now = start
  t.mock.method(Date, 'now', () => now)

  const ids = Array.from({ length: 4097 }, uuid7Text)
  now = start - 1000
  ids.push(uuid7Text())
  now = start + 3
  ids.push(uuid7Text())

  for (const id of ids) assert.match(id, /^[\da-f]{8}-[\da-f]{4}-7[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/)
  assert.deepEqual([...ids].sort(), ids)
  assert.equal(new Set(ids.map((id) => id.slice(19))).size, ids.length)

  const prefixes = [ids[0], ...ids.slice(-4)].map((id) => id.slice(0, 18))
  assert.deepEqual(prefixes, ['01a2c35b-ffff-7000', '01a2c35b-ffff-7fff', '01a2c35c-0000-7000', '01a2c35c-0000-7001', '01a2c35c-0002-7000'])
  assert.match(uuid7().toString('hex'), /^01a2c35c00027001[89ab][\da-f]{15}$/)
})
