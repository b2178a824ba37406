'use strict'

// Finds the adapter for a library's object. `Adapter` in sql.d.ts describes the interface.

const { betterSqlite3, mysql2, pg, postgresJs } = require('./drivers')
const { drizzle } = require('./drizzle')
const { knex } = require('./knex')
const { kysely } = require('./kysely')
const { prisma } = require('./prisma')
const { typeorm } = require('./typeorm')

const custom = {
  accepts: (source) => typeof source.dialect === 'string' && typeof source.query === 'function' && typeof source.execute === 'function',
  adapt: (source) => source,
}

// Prisma is first, because a model can give its client a property of any name.
const LIBRARIES = [prisma, custom, drizzle, knex, kysely, typeorm, postgresJs, betterSqlite3, pg, mysql2]

function findLibrary(source) {
  return source ? LIBRARIES.find(({ accepts }) => accepts(source)) : undefined
}

function adapt(source) {
  const library = findLibrary(source)
  if (library) return library.adapt(source)
  const libraries = 'Prisma, Drizzle, Knex, Kysely, TypeORM, postgres.js, better-sqlite3, pg 8.21 or later, or mysql2/promise'
  throw new TypeError(`The first argument must be a connection or transaction of ${libraries}. For another library, pass an Adapter`)
}

module.exports = { adapt, findLibrary }
