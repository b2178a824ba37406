'use strict'

// The libraries of which this package reads private parts, and the error if one is missing.

const { existsSync, readFileSync } = require('node:fs')
const { join } = require('node:path')

/** The same ranges as the peer dependencies in package.json. */
const SUPPORTED = { '@prisma/client': '>=6 <8', knex: '>=3 <4', mongodb: '>=6 <9' }

function missingPartError(library, part, version = installedVersion(library)) {
  return new Error(
    `${library} ${version} lacks ${part}, a private part that toa-outbox needs. ` +
      `The supported range is ${SUPPORTED[library]}. Install another version, or upgrade toa-outbox`
  )
}

/** Reads the manifest as a file, because a bundler would try to follow a `require` of it. */
function installedVersion(library) {
  try {
    const manifests = require.resolve.paths(library).map((folder) => join(folder, library, 'package.json'))
    return JSON.parse(readFileSync(manifests.find(existsSync))).version
  } catch {
    return '(unknown version)'
  }
}

module.exports = { missingPartError }
