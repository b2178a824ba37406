'use strict'

// Confines writes to the transaction that they were started in.
//
// The driver decides whether a command is part of a transaction only when it sends it. If another
// promise in a `Promise.all` has rejected by then, the write would autocommit, or join the retry.

/** The transaction of each session that `forAttempt` returned. */
const attempts = new WeakMap()

/** Returns an alias of `session`, which `inTransaction` refuses after the current attempt. */
function forAttempt(session) {
  const alias = new Proxy(session, {})
  attempts.set(alias, session.transaction)
  return alias
}

/** Calls `work` with a view of `session` that ends together with its current transaction. */
async function inTransaction(session, method, work, subject = 'event') {
  if (!session?.inTransaction?.()) {
    throw new TypeError(
      `Cannot ${method} ${subject}: the first argument must be a session in a transaction. ` +
        `Call ${method} inside session.withTransaction, or connection.transaction with Mongoose, and pass that session`
    )
  }

  // The driver replaces this object for each transaction.
  const transaction = attempts.get(session) ?? session.transaction
  const hasEnded = () => session.hasEnded || !session.inTransaction() || session.transaction !== transaction

  // The driver checks `hasEnded` in the same tick in which it adds the transaction to a command.
  const view = new Proxy(session, { get: (_, name) => (name === 'hasEnded' ? hasEnded() : session[name]) })

  try {
    return await work(view)
  } catch (error) {
    if (error.name !== 'MongoExpiredSessionError') throw error

    const hint = `Await ${method} before the transaction commits or aborts`
    // eslint-disable-next-line preserve-caught-error -- the view caused it; the session may be open
    throw new TypeError(`Cannot ${method} ${subject}: its transaction has ended. ${hint}`)
  }
}

/** Returns true if `inTransaction` can tell two transactions apart. Empty ones send no command. */
async function hasTransactionIdentity(session) {
  const first = await runEmptyTransaction(session)
  const second = await runEmptyTransaction(session)
  return first !== second
}

/** Returns the driver's object for the transaction. */
async function runEmptyTransaction(session) {
  // A transaction cannot start if it inherits `w: 0` from the client.
  session.startTransaction({ writeConcern: { w: 1 } })
  const { transaction } = session
  await session.abortTransaction()
  return transaction
}

module.exports = { forAttempt, hasTransactionIdentity, inTransaction }
