'use strict'

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { lstatSync, mkdtempSync, readFileSync, rmSync, writeFileSync } = require('node:fs')
const { tmpdir } = require('node:os')
const { join } = require('node:path')
const { test } = require('node:test')

const toa = require('toa-outbox')

const root = join(__dirname, '..')
const tsc = require.resolve('typescript/bin/tsc')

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

test('installed as the README says, toa-outbox/sql runs and compiles with no other package', (t) => {
  const project = mkdtempSync(join(tmpdir(), 'toa-outbox-'))
  t.after(() => rmSync(project, { recursive: true }))
  const [install] = readFileSync(join(root, 'README.md'), 'utf8').match(/^npm install .*/m)
  const env = { PATH: process.env.PATH, HOME: project, CHECKOUT: join(root, '../..'), npm_config_offline: 'true' }
  writeFileSync(join(project, 'package.json'), '{}')
  execFileSync('sh', ['-ec', `${install}; npm install; npm ci`], { cwd: project, env })
  assert.ok(lstatSync(join(project, 'node_modules/toa-outbox')).isDirectory(), 'a link would not find the peer dependencies')
  const run = (...args) => execFileSync(process.execPath, args, { cwd: project, env: {}, stdio: 'inherit' })
  writeFileSync(join(project, 'main.mts'), "export { emit, emitted, verify } from 'toa-outbox/sql'")
  run(tsc, '--strict', '--module', 'nodenext', '--lib', 'es2022', 'main.mts')
  run('main.mjs')
})

test('type declarations compile against sample code', () => {
  const options = ['--noEmit', '--strict', '--module', 'nodenext', '--target', 'es2022', '--skipLibCheck']
  execFileSync(process.execPath, [tsc, ...options, 'test/types.mts', 'test/types.cts', 'test/sql/types.mts'], { cwd: root, stdio: 'inherit' })
})
