'use strict'

// Seeded payloads for property tests, each with the JSON value that the payload rule gives it.

const { createRandom } = require('../bench/data')

const STRINGS = ['', 'tea', 'thé 🍵', `'"\\ ? $1`, '\\u0000', '\n\u2028']
const NAMES = [...STRINGS, '7', 'a.b', '__proto__', 'constructor', 'then', 'toJSON', 'getTime', 'type', '_doc']

class Line {}
// Inherited fields are not part of a payload.
Line.prototype.inherited = 1

/** Each function converts entries to a value that has them as its fields. */
const OBJECTS = [
  (entries) => Object.fromEntries(entries),
  (entries) => new Map(entries),
  (entries) => Object.setPrototypeOf(Object.fromEntries(entries), null),
  (entries) => Object.setPrototypeOf(Object.fromEntries(entries), Line.prototype),
  (entries) => ({ toJSON: () => Object.fromEntries(entries) }),
  (entries) => ({ toBSON: () => new Map(entries) }),
]

function createGenerator(seed) {
  const { date, integer, list, pick } = createRandom(seed)

  function leaf() {
    const at = date()
    const plain = pick([pick(STRINGS), integer(1e9), integer(1e9) / 7, true, null])
    return pick([
      { value: plain, json: plain },
      { value: { toJSON: () => plain }, json: plain },
      { value: at, json: at.toISOString() },
      { value: { toJSON: () => at }, json: at.toISOString() },
      { value: 2n ** 64n, json: '18446744073709551616' },
      { value: Uint8Array.of(0, 255), json: 'AP8=' },
      { value: pick([undefined, Symbol('s'), leaf]), json: undefined },
    ])
  }

  /** Returns `value` and `json`. Given a `planted` value, it puts that at `path`. */
  function generate(depth, planted) {
    if (depth === 0) return planted ? { value: planted.value, path: [] } : leaf()

    const isArray = integer(3) === 0
    const names = [...new Set(list(1 + integer(4), () => pick(NAMES)))]
    const target = integer(names.length)
    const children = names.map((name, index) => {
      const child = generate(integer(depth), index === target ? planted : undefined)
      // A function with such a name would be a method.
      const isMethod = typeof child.value === 'function' && ['then', 'toJSON'].includes(name)
      return isMethod ? { value: 1, json: 1 } : child
    })

    const path = planted && [isArray ? target : names[target], ...children[target].path]
    if (isArray) return { value: children.map(({ value }) => value), json: children.map(({ json }) => json ?? null), path }

    const entries = (side) => names.map((name, index) => [name, children[index][side]])
    const json = Object.fromEntries(entries('json').filter(([, child]) => child !== undefined))
    return { value: pick(OBJECTS)(entries('value')), json, path }
  }

  return (planted) => generate(1 + integer(5), planted)
}

module.exports = { createGenerator }
