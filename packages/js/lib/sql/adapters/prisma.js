'use strict'

const { setImmediate } = require('node:timers/promises')
const { missingPartError } = require('../../private-parts')

// Prisma has no public way to name its database. Only MySQL runs `/*!` comments, and only PostgreSQL
// nests comments, so the statement is valid in all three.
const DETECT_DIALECT =
  "SELECT CASE 0 /*! + 1 */ /* /* */ + 2 -- */\n WHEN 0 THEN 'postgres' WHEN 2 THEN 'sqlite' ELSE 'mysql' END AS dialect"
/** The dialect of each generated client class. */
const dialects = new WeakMap()

// Not public, but nothing else identifies a nested transaction.
const SCOPE = Symbol.for('prisma.client.transaction.scope_context')
/** The result of `inSavepoints` for each nested transaction. */
const senders = new WeakMap()

/** Prisma's default of two seconds could fail the startup of a service whose pool is busy. */
const CHECK_OPTIONS = { maxWait: 60_000 }

function adapt(client) {
  const isClient = typeof client.$connect === 'function'
  const depth = isClient ? 0 : readDepth(client)
  if (depth > 0 && !senders.has(client)) senders.set(client, inSavepoints(client))

  const send = senders.get(client) ?? ((call) => sendAlone(client, call))
  const query = (sql, values) => send((tx) => tx.$queryRawUnsafe(sql, ...values))

  return {
    dialect: dialects.get(client.constructor),
    async detectDialect() {
      const [{ dialect }] = await query(DETECT_DIALECT, [])
      dialects.set(client.constructor, dialect)
      return dialect
    },
    isRoot: isClient || depth === -1,
    // Only a transaction has the scope, so this starts an empty one.
    async requirePrivateParts() {
      if (isClient) await client.$transaction(async (tx) => readDepth(tx), CHECK_OPTIONS)
    },
    query,
    execute: (sql, values) => send((tx) => tx.$executeRawUnsafe(sql, ...values)),
  }
}

/** Returns the nesting depth: 0 for the outermost transaction, and -1 for one that has ended. */
function readDepth(tx) {
  // Before Prisma 7.5, transactions cannot nest and have no scope.
  if (!tx.$transaction) return 0

  const scopeId = tx[SCOPE]?.scopeId
  const stack = tx[SCOPE]?.scopeState?.stack
  if (scopeId === undefined || !Array.isArray(stack)) {
    throw missingPartError('@prisma/client', `the scopeId and scopeState.stack of ${SCOPE.description}`)
  }
  return stack.indexOf(scopeId)
}

/**
 * Prisma batches the queries of one tick, and silently skips those after one that fails, including
 * the application's. Consecutive immediates keep ours out of any batch, yet back to back.
 */
async function sendAlone(tx, call) {
  await setImmediate()
  return call(tx)
}

/**
 * Returns a sender that runs the statements of each tick in a nested transaction of their own.
 *
 * After a nested transaction has rolled back, Prisma runs its pending and later queries in the outer
 * one. It does not allow that for a further nested transaction.
 */
function inSavepoints(tx) {
  const calls = []
  let batch = Promise.resolve()

  /** Runs the calls that have queued up, and returns their outcomes. */
  async function flush() {
    const batched = calls.splice(0)
    let outcomes
    try {
      await tx.$transaction(async (own) => {
        outcomes = await Promise.allSettled(batched.map((call) => sendAlone(own, call)))
      })
    } catch (error) {
      // On PostgreSQL, a failed statement also fails the release of the savepoint.
      throw outcomes?.find(({ reason }) => reason)?.reason ?? error
    }
    return outcomes
  }

  return async (call) => {
    // The first call of a batch schedules it, after the previous batch has succeeded or failed.
    const index = calls.length
    calls.push(call)
    if (index === 0) batch = batch.then(flush, flush)

    const outcomes = await batch
    const { value, reason } = outcomes[index]
    if (reason) throw reason
    return value
  }
}

module.exports = { prisma: { accepts: (source) => source.$executeRawUnsafe, adapt } }
