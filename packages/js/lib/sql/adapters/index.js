'use strict'

// Finds the adapter for a library's object. `Adapter` in sql.d.ts describes the interface.

const { betterSqlite3, mysql2, pg, postgresJs } = require('./drivers')
const { drizzle } = require('./drizzle')
const { knex } = require('./knex')
const { kysely } = require('./kysely')
const { prisma } = require('./prisma')
const { prisma8 } = require('./prisma8')
const { typeorm } = require('./typeorm')

const custom = {
  accepts: (source) =>
    typeof source.dialect === 'string' && typeof source.query === 'function' && typeof source.execute === 'function',
  adapt: (source) => source,
}

// Prisma 7 is first, because a model can give its client a property of any name.
const LIBRARIES = [prisma, prisma8, custom, drizzle, knex, kysely, typeorm, postgresJs, betterSqlite3, pg, mysql2]
const SUPPORTED =
  'Prisma 7, Prisma 8 on PostgreSQL, Drizzle 0.45, Knex 3, Kysely 0.28 or 0.29, TypeORM 1, postgres.js 3 or 4, ' +
  'better-sqlite3 12 or 13, pg 8.21 or later, or mysql2/promise 3'

function findLibrary(source) {
  return source ? LIBRARIES.find(({ accepts }) => accepts(source)) : undefined
}

function adapt(source) {
  const library = findLibrary(source)
  if (library) return library.adapt(source)

  const hint = 'For another library or version, pass an Adapter'
  throw new TypeError(`The first argument must be a connection or transaction of ${SUPPORTED}. ${hint}`)
}

module.exports = { adapt, findLibrary }
