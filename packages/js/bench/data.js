'use strict'

// Seeded payloads for cost.js, in two unrelated shapes, each with its Mongoose schema.

const WORDS = 'tea pot green large blue steel cup gift set thé größe añejo чайник 茶壶 🍵 "classic"'.split(' ')
const ASCII_WORDS = WORDS.slice(0, 9)
const EPOCH = Date.UTC(2026, 0)

/** Returns generators of values that depend only on `seed`. */
function createRandom(seed) {
  let state = seed

  function integer(limit) {
    state = (Math.imul(state, 1664525) + 1013904223) >>> 0
    return Math.floor((state / 2 ** 32) * limit)
  }

  const pick = (values) => values[integer(values.length)]
  const list = (length, create) => Array.from({ length }, create)
  const text = (length, words = WORDS) => list(length, () => pick(words)).join(' ')
  const date = () => new Date(EPOCH + integer(2 ** 32))
  return { date, integer, list, pick, text }
}

/** Many small records with the same fields. */
const orders = {
  create: ({ date, integer, pick, text }) => ({
    number: integer(1e9),
    status: pick(['placed', 'paid', 'shipped']),
    placedAt: date(),
    customer: { name: text(2), address: { street: text(3), zip: String(integer(1e5)) } },
    items: [],
  }),

  createItem: ({ date, integer, list, pick, text }) => ({
    sku: `SKU-${integer(1e6)}`,
    title: text(2 + integer(5)),
    quantity: 1 + integer(9),
    price: integer(1e5) / 100,
    isGift: integer(4) === 0,
    tags: list(integer(4), () => pick(ASCII_WORDS)),
    size: { width: integer(1e4) / 10, height: integer(1e4) / 10 },
    shipsAt: date(),
    note: integer(3) ? null : text(6),
  }),

  schema: {
    number: Number,
    status: String,
    placedAt: Date,
    customer: { name: String, address: { street: String, zip: String } },
    items: [
      {
        _id: false,
        sku: String,
        title: String,
        quantity: Number,
        price: Number,
        isGift: Boolean,
        tags: [String],
        size: { width: Number, height: Number },
        shipsAt: Date,
        note: String,
      },
    ],
  },
}

/** Long texts, series of numbers, and trees whose field names are data. */
const reports = {
  create: ({ date, text }) => ({ title: text(5), period: [date(), date()], items: [] }),

  createItem(random) {
    const { date, integer, list, pick, text } = random
    const tree = (depth) => {
      if (depth === 0) return pick([integer(1e6), integer(1e6) / 7, text(1), date(), true])
      return Object.fromEntries(list(1 + integer(2), () => [`${pick(WORDS)}_${integer(1e3)}`, tree(depth - 1)]))
    }

    return {
      body: text(5 + integer(60), integer(4) ? ASCII_WORDS : WORDS),
      samples: list(integer(12), () => integer(1e6) / 64),
      attributes: tree(1 + integer(3)),
    }
  },

  schema: { title: String, period: [Date], items: [{ _id: false, body: String, samples: [Number], attributes: {} }] },
}

const SHAPES = { orders, reports }

/** Returns `count` different payloads, whose JSON has about `bytes` bytes on average. */
function createPayloads(shape, bytes, count) {
  const random = createRandom(bytes)
  const sizeOf = (value) => Buffer.byteLength(JSON.stringify(value))

  return random.list(count, () => {
    const payload = shape.create(random)
    let size = sizeOf(payload)

    for (;;) {
      const item = shape.createItem(random)
      const itemSize = sizeOf(item) + 1
      if (size + itemSize / 2 > bytes) return payload

      payload.items.push(item)
      size += itemSize
    }
  })
}

module.exports = { createPayloads, createRandom, SHAPES }
