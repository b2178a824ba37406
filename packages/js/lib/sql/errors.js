'use strict'

/** Returns the code and message of the database's error, however the library has wrapped it. */
function unwrapError(error) {
  const inner = error.meta?.driverAdapterError ?? error.cause
  if (inner) return unwrapError(inner)

  return {
    code: String(error.originalCode ?? error.errno ?? error.code),
    message: error.originalMessage ?? error.message,
  }
}

function noTransactionError() {
  return new TypeError(
    'The first argument must be a connection in a transaction, not a pool, a root client or a transaction that has ended. ' +
      'Pass the object that your transaction callback receives, and await the call inside that callback'
  )
}

function unsupportedError(what) {
  const hint = 'Pass your own Adapter, as described in the README'
  return new TypeError(`The first argument uses ${what}, which has no built-in adapter. ${hint}`)
}

function rejectUnknownOptions(method, rest) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw new TypeError(`${method} has no option ${unknown}`)
}

module.exports = { noTransactionError, rejectUnknownOptions, unsupportedError, unwrapError }
