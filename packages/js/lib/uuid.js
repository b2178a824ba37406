'use strict'

const { randomUUID } = require('node:crypto')

const MAX_COUNTER = 0xfff

let milliseconds = 0
let counter = 0

/**
 * Returns a UUIDv7 that is monotonic within this process. The timestamp runs ahead of the clock
 * after more than 4096 ids in one millisecond, or if the clock moves backwards.
 */
function uuid7Text() {
  const now = Date.now()
  if (now > milliseconds || counter === MAX_COUNTER) {
    milliseconds = Math.max(now, milliseconds + 1)
    counter = 0
  } else {
    counter++
  }

  // A UUIDv4 ends with the same variant and random bits, and Node.js generates those in batches.
  const random = randomUUID().slice(19)
  const high = toHex(Math.floor(milliseconds / 0x10000), 8)
  return `${high}-${toHex(milliseconds % 0x10000, 4)}-7${toHex(counter, 3)}-${random}`
}

/** Like `uuid7Text`, but returns the bytes. */
function uuid7() {
  return Buffer.from(uuid7Text().replaceAll('-', ''), 'hex')
}

function toHex(number, digits) {
  return number.toString(16).padStart(digits, '0')
}

module.exports = { uuid7, uuid7Text }
