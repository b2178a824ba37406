'use strict'

// The suites share their tables, so they run in one process, one after the other.

const { after, describe, test } = require('node:test')
const { runTestingExample } = require('../readme/testing')
const { testContract } = require('./contract')
const { dialect, pool } = require('./drivers')
const { libraries } = require('./libraries')

describe('contract', () => libraries.forEach(testContract))
describe('adapters', () => require('./adapters'))
describe('payloads', () => require('./payloads'))
if (dialect !== 'mysql') describe('idle connections', () => require('./idle'))
describe('private parts', () => require('./private-parts'))
if (dialect !== 'sqlite') describe('servers', () => require('./servers'))
test("the README's testing example compiles and passes", (t) => runTestingExample(t, 'toa-outbox/sql', ['sql'], { DRIVERS: require.resolve('./drivers') }))
after(() => pool.end())
