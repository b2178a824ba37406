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
  assert.deepEqual([...paths].sort(), ['LICENSE-APACHE', 'LICENSE-MIT', 'README.md', ...code, 'package.json'])
})

test('ESM and CommonJS exports match', async () => {
  const { default: none, ...imported } = await import('toa-outbox')
  assert.deepEqual(imported, toa)
})

test('type declarations compile against sample code', () => {
  const tsc = require.resolve('typescript/bin/tsc')
  const options = ['--noEmit', '--strict', '--module', 'nodenext', '--target', 'es2022', '--skipLibCheck']
  execFileSync(process.execPath, [tsc, ...options, 'test/types.mts', 'test/types.cts'], { cwd: root, stdio: 'inherit' })
})
