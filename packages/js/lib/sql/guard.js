'use strict'

// Ends a transaction object together with its callback, for libraries that do not.
//
// Such an object is only a reference to a connection. Once that is in another transaction, neither
// the object nor the server can tell, so the end has to be observed when it happens.

const { findLibrary } = require('./adapters')

/** For each object that a guarded callback received, a function that returns true once it has ended. */
const scopes = new WeakMap()

function guard(db) {
  const methods = findLibrary(db)?.transactionMethods
  if (!methods) {
    throw new TypeError('guard expects a client of Drizzle, TypeORM or postgres.js. Use other libraries without it')
  }
  return intercept(db, methods, () => false)
}

function hasEnded(tx) {
  return scopes.get(tx)?.() ?? false
}

/** Returns a proxy of `db` whose transaction `methods` pass guarded objects to their callbacks. */
function intercept(db, methods, hasEnded) {
  const wrap = (argument) => (typeof argument === 'function' ? scoped(argument, methods, hasEnded) : argument)
  const get = (_, name) => {
    if (!methods.includes(name) || !db[name]) return db[name]
    return (...args) => db[name](...args.map(wrap))
  }

  const proxy = new Proxy(db, { get })
  scopes.set(proxy, hasEnded)
  return proxy
}

/** Wraps a transaction callback, so that its argument ends when it returns, throws or settles. */
function scoped(callback, methods, hasParentEnded) {
  return (tx) => {
    let isDone = false
    const end = () => {
      isDone = true
    }

    let result
    try {
      result = callback(intercept(tx, methods, () => isDone || hasParentEnded()))
    } finally {
      if (typeof result?.then === 'function') result = Promise.resolve(result).finally(end)
      else end()
    }
    return result
  }
}

module.exports = { guard, hasEnded }
