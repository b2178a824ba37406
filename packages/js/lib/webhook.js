'use strict'

const { createHmac, timingSafeEqual } = require('node:crypto')
const { isAnyArrayBuffer } = require('node:util/types')

const TOLERANCE_MS = 5 * 60_000
const SECRET_PREFIX = 'whsec_'
/** The signature does not cover these headers, but it covers `webhook-id`, which joins them. */
const ID_HEADERS = ['toa-component', 'toa-label', 'toa-row']

class InvalidSignature extends Error {
  name = 'InvalidSignature'
  // Express, Koa and Fastify respond with this status. toa-outbox retries a 401 without counting
  // an attempt.
  status = 401
  statusCode = 401
}

function verify(headers, body, secret) {
  if (isAnyArrayBuffer(body)) body = Buffer.from(body) // from request.arrayBuffer()
  if (typeof body !== 'string' && !ArrayBuffer.isView(body)) {
    throw new TypeError(
      'verify expects the raw request body as a string or bytes. With Express, use ' +
        "express.raw({ type: '*/*', limit: '1mb' })"
    )
  }

  const key = decodeSecret(secret)
  const id = requireHeader(headers, 'webhook-id')
  const timestamp = requireHeader(headers, 'webhook-timestamp')
  const signatures = requireHeader(headers, 'webhook-signature')

  // False for a timestamp that is not a number, too.
  const isRecent = Math.abs(Date.now() - timestamp * 1000) <= TOLERANCE_MS
  if (!isRecent) {
    throw new InvalidSignature('The webhook timestamp is not within five minutes of the current time. Check for clock skew')
  }

  const signature = createHmac('sha256', key).update(`${id}.${timestamp}.`).update(body).digest('base64')
  // During secret rotation the header has one signature per secret.
  if (!signatures.split(' ').some((actual) => constantTimeEqual(actual, `v1,${signature}`))) {
    throw new InvalidSignature('The signature does not match: the secret is wrong or the body was modified')
  }

  if (!signedId(headers)) {
    throw new InvalidSignature('The headers toa-component, toa-label and toa-row do not match the signed webhook-id')
  }

  // The id of a tenant's event starts with the tenant.
  const tenant = header(headers, 'toa-tenant')
  if (tenant != null && tenant !== /^[^/]*\/[^/]*\/([^/]*)\//.exec(id)?.[1]) {
    throw new InvalidSignature('The header toa-tenant does not match the signed webhook-id')
  }
}

/** Returns the headers that `webhook-id` stands for, or null if the request has different ones. */
function signedId(headers) {
  const parts = /^([^/]*)\/([^/]*)\/(.*)$/.exec(header(headers, 'webhook-id'))?.slice(1) ?? []
  const received = ID_HEADERS.map((name) => header(headers, name))

  const isAbsent = received.every((value) => value == null)
  const isSame = received.every((value, index) => value === parts[index])
  if (!isAbsent && !isSame) return null

  return Object.fromEntries(ID_HEADERS.map((name, index) => [name, parts[index]]))
}

function requireHeader(headers, name) {
  const value = header(headers, name)
  if (value) return value
  throw new InvalidSignature(`The request is not signed: missing ${name} header. Configure a secret for the sink`)
}

/** Returns the HMAC key. Errors must not include the secret. */
function decodeSecret(untrimmed) {
  // A secret that is read from a file ends with a newline.
  const secret = untrimmed?.trim()
  if (!secret || secret === SECRET_PREFIX) throw new TypeError('The webhook secret is empty')

  const key = parseSecret(secret)
  if (key) return key

  throw new TypeError(`Invalid webhook secret: expected ${SECRET_PREFIX} followed by base64`)
}

/** Returns the key of a secret that is `whsec_` followed by padded base64, or else undefined. */
function parseSecret(secret) {
  const key = Buffer.from(secret.slice(SECRET_PREFIX.length), 'base64')
  return key.length && secret === SECRET_PREFIX + key.toString('base64') ? key : undefined
}

/** Compares in constant time to prevent timing attacks. */
function constantTimeEqual(actual, expected) {
  const actualBytes = Buffer.from(actual)
  const expectedBytes = Buffer.from(expected)
  return actualBytes.length === expectedBytes.length && timingSafeEqual(actualBytes, expectedBytes)
}

/** Looks up a header in `Headers` or a plain object, whose keys may not be lowercase. */
function header(headers, name) {
  if (typeof headers.get === 'function') return headers.get(name)
  if (name in headers) return headers[name]

  const found = Object.keys(headers).find((key) => key.length === name.length && key.toLowerCase() === name)
  return found && headers[found]
}

module.exports = { header, InvalidSignature, parseSecret, SECRET_PREFIX, signedId, verify }
