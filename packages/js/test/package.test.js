'use strict'

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { join } = require('node:path')
const { test } = require('node:test')

const toa = require('toa-outbox')

const root = join(__dirname, '..')

test('npm pack includes only the expected files', () => {
  const [{ files }] = JSON.parse(execFileSync('npm', ['pack', '--dry-run', '--json'], { cwd: root, stdio: ['ignore', 'pipe', 'ignore'] }))
  const paths = new Set(files.map(({ path }) => path.replace(/(?<=^lib\/).*/, '')))
  const code = ['bin/toa-outbox', 'index.d.mts', 'index.d.ts', 'index.js', 'index.mjs', 'lib/']
  const sql = ['sql.d.mts', 'sql.d.ts', 'sql.js', 'sql.mjs']
  assert.deepEqual([...paths].sort(), ['LICENSE-APACHE', 'LICENSE-MIT', 'README.md', ...code, 'package.json', ...sql])
})

test('ESM and CommonJS exports match', async () => {
  const { default: none, ...imported } = await import('toa-outbox')
  assert.deepEqual(imported, toa)
  assert.deepEqual({ ...(await import('toa-outbox/sql')) }, require('toa-outbox/sql'))
})

test('toa-outbox/sql loads no database driver', () => {
  const script = "require('toa-outbox/sql'); Object.keys(require.cache).join()"
  const loaded = execFileSync(process.execPath, ['--print', script], { cwd: root, encoding: 'utf8' })
  assert.doesNotMatch(loaded, /node_modules\/(mongodb|bson|pg|mysql2)/)
})

test('type declarations compile against sample code', () => {
  const tsc = require.resolve('typescript/bin/tsc')
  const options = ['--noEmit', '--strict', '--module', 'nodenext', '--target', 'es2022', '--skipLibCheck']
  execFileSync(process.execPath, [tsc, ...options, 'test/types.mts', 'test/types.cts', 'test/sql/types.mts'], { cwd: root, stdio: 'inherit' })
})
