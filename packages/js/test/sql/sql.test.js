'use strict'

// The suites share their tables, so they run in one process, one after the other.

const { after, describe } = require('node:test')
const { dialect, pool } = require('./drivers')

describe('contract', () => require('./contract'))
describe('adapters', () => require('./adapters'))
if (dialect !== 'sqlite') describe('servers', () => require('./servers'))
after(() => pool.end())
