'use strict'

/** Kysely does not name its dialect, so it is recognized by its quotes and placeholders. */
const DIALECTS = { 'select $1 as "a"': 'postgres', 'select ? as `a`': 'mysql', 'select ? as "a"': 'sqlite' }

function adapt(source) {
  const db = source.withoutPlugins()
  const sample = db.selectNoFrom((builder) => builder.val('').as('a')).compile()
  const dialect = DIALECTS[sample.sql] ?? 'other'

  // A statement that arrives just as another completes overtakes those that wait. Only a synchronous
  // driver completes statements while the application's branches are still running.
  if (dialect === 'sqlite' && source.rollbackToSavepoint) {
    throw new TypeError(
      "Kysely's controlled transactions are not supported on SQLite, where rollbackToSavepoint can overtake a write. " +
        'Use db.transaction().execute()'
    )
  }

  const send = (sql, parameters) => {
    const query = { kind: 'RawNode', sqlFragments: [sql], parameters: [] }
    return db.executeQuery({ ...sample, query, sql, parameters })
  }

  return {
    dialect,
    isRoot: !source.isTransaction,
    isInterruptible: true,
    query: async (sql, values) => (await send(sql, values)).rows,
    execute: async (sql, values) => Number((await send(sql, values)).numAffectedRows ?? 0),
  }
}

module.exports = { kysely: { accepts: (source) => source.withoutPlugins && source.executeQuery, adapt } }
