'use strict'

/** Fails at startup on a standalone server, with a clearer error than the driver would give later. */
async function requireTransactions(db) {
  const { setName, msg } = await db.command({ hello: 1 })
  if (setName || msg === 'isdbgrid') return
  throw new Error(
    'MongoDB is a standalone server and does not support transactions. Start it with --replSet rs0 ' +
      'and run rs.initiate() once in mongosh. A single member is enough'
  )
}

module.exports = { requireTransactions }
