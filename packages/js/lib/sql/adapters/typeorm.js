'use strict'

// Statements go to the query runner's connection. Its `query` method would let subscribers and the
// statement cache delay one statement more than another.

const { unsupportedError } = require('../errors')
const { betterSqlite3, mysql2, pg } = require('./drivers')

const MYSQL = { dialect: 'mysql', adaptConnection: (connection) => mysql2.adapt(connection.promise()) }
const DRIVERS = {
  postgres: { dialect: 'postgres', adaptConnection: pg.adapt },
  mysql: MYSQL,
  mariadb: MYSQL,
  'better-sqlite3': { dialect: 'sqlite', adaptConnection: betterSqlite3.adapt },
}

/** Accepts a QueryRunner, an EntityManager or a DataSource. */
function adapt(source) {
  const runner = source.startTransaction ? source : source.queryRunner
  // TypeORM 0.3 calls the data source `connection`.
  const dataSource = source.dataSource ?? source.connection ?? source

  const { type } = dataSource.options
  if (!DRIVERS[type]) throw unsupportedError(`TypeORM with ${type}`)
  const { dialect, adaptConnection } = DRIVERS[type]

  const send = (method) => async (sql, values) => {
    if (runner?.isReleased) throw new TypeError('The query runner has been released. Await the call inside the transaction')

    const owner = runner ?? dataSource.createQueryRunner()
    try {
      const adapter = adaptConnection(await owner.connect())
      return await adapter[method](sql, values)
    } finally {
      if (!runner) await owner.release()
    }
  }

  return { dialect, isRoot: !runner?.isTransactionActive, query: send('query'), execute: send('execute') }
}

const accepts = (source) => source.getRepository || (source.startTransaction && source.manager)

module.exports = { typeorm: { accepts, adapt, transactionMethods: ['transaction'] } }
