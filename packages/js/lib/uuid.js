'use strict'

const { randomBytes } = require('node:crypto')

/** Unix time in milliseconds in the upper 48 bits, and a counter in the lower 12. */
let last = 0n

/**
 * Returns the bytes of a UUIDv7 that is monotonic within this process. The timestamp runs ahead of
 * the clock after more than 4096 ids in one millisecond, or if the clock moves backwards.
 */
function uuid7() {
  const now = BigInt(Date.now()) << 12n
  last = now > last ? now : last + 1n

  const milliseconds = last >> 12n
  const counter = last & 0xfffn
  const version = 7n

  const bytes = randomBytes(16)
  bytes.writeBigUInt64BE((milliseconds << 16n) | (version << 12n) | counter)
  bytes[8] = (bytes[8] & 0x3f) | 0x80 // RFC 9562 variant bits
  return bytes
}

function uuid7Text() {
  return uuid7().toString('hex').replace(/(.{8})(.{4})(.{4})(.{4})/, '$1-$2-$3-$4-')
}

module.exports = { uuid7, uuid7Text }
