'use strict'

// Runs the examples of the README's Testing section. The other files here are services under test.

const { execFileSync } = require('node:child_process')
const { mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } = require('node:fs')
const { tmpdir } = require('node:os')
const { join } = require('node:path')

const root = join(__dirname, '../..')
const STRICT = ['--strict', '--module', 'nodenext', '--target', 'es2022', '--types', 'node', '--skipLibCheck']

/** Compiles the example that imports `entryPoint`, and runs it with each of `services` as `orders.js`. */
function runTestingExample(t, entryPoint, services, env) {
  const snippets = readFileSync(join(root, 'README.md'), 'utf8').match(/(?<=```ts\n).*?(?=```)/gs)
  const example = snippets.find((snippet) => snippet.includes(`{ emitted, reset } from '${entryPoint}'`))
  const shown = snippets.find((snippet) => snippet.includes('export const outbox'))

  const project = mkdtempSync(join(tmpdir(), 'toa-outbox-'))
  t.after(() => rmSync(project, { recursive: true }))
  writeFileSync(join(project, 'package.json'), '{ "type": "module" }')
  symlinkSync(join(root, 'node_modules'), join(project, 'node_modules'))

  for (const service of services) {
    mkdirSync(join(project, service))
    const source = service === 'driver' ? shown.replaceAll("'orders'", "'tested'") : readFileSync(join(__dirname, `${service}.mts`))
    writeFileSync(join(project, service, 'orders.ts'), source)
    writeFileSync(join(project, service, 'example.ts'), example)
  }

  const node = (...args) => execFileSync(process.execPath, args, { cwd: project, env: { ...process.env, NODE_TEST_CONTEXT: undefined, ...env }, stdio: 'inherit' })
  node(require.resolve('typescript/bin/tsc'), ...STRICT, ...services.map((service) => `${service}/example.ts`))
  for (const service of services) node(`${service}/example.js`)
}

module.exports = { runTestingExample }
