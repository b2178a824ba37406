'use strict'

// A webhook that a customer has registered, and the checks that do not depend on the database.

const { randomBytes, randomUUID } = require('node:crypto')
const { inspect } = require('node:util')
const { IdTaken } = require('./outbox')
const { asText, isShortText, parseTenant, TENANT_RULE } = require('./tenant')
const { parseSecret, SECRET_PREFIX } = require('./webhook')

const DEFAULT_NAME = 'webhook_endpoints'

const MAX_ID_BYTES = 255
const MAX_URL_BYTES = 2048
const MAX_SECRETS = 5
const MAX_PATTERNS = 100
const MAX_PATTERN_BYTES = 255
const SECRET_BYTES = 32

/** A stored endpoint. */
class Endpoint {
  constructor({ id, tenant, url, secrets, events = ['*'], enabled = true }) {
    Object.assign(this, { id, tenant, url, secrets, events, enabled })
  }

  /** Omits the secrets, and the URL, which may contain a token. */
  [inspect.custom]() {
    const { id, tenant, events, enabled } = this
    return { id, tenant, events, enabled }
  }
}

function newSecret() {
  return SECRET_PREFIX + randomBytes(SECRET_BYTES).toString('base64')
}

/** Returns the fields to store, with a new revision. Errors quote no value, which may be secret. */
function buildRecord({ id, tenant, url, secrets, events = ['*'], enabled = true, ...rest } = {}) {
  const [unknown] = Object.keys(rest)
  if (unknown) throw new TypeError(`Invalid endpoint: unknown field ${unknown}`)

  if (typeof url !== 'string' || !isUrl(url.trim())) {
    throw invalid('url', `an http:// or https:// URL of up to ${MAX_URL_BYTES} bytes, without credentials`)
  }
  if (!isList(secrets, MAX_SECRETS, parseSecret)) {
    throw invalid('secrets', `1 to ${MAX_SECRETS} strings, each ${SECRET_PREFIX} followed by padded base64`)
  }
  if (!isList(events, MAX_PATTERNS, isPattern)) {
    throw invalid('events', `1 to ${MAX_PATTERNS} patterns of full names, such as 'shop.orders.*' or '*.placed'`)
  }
  if (typeof enabled !== 'boolean') throw invalid('enabled', 'true or false')

  return {
    ...validateKey({ id, tenant }),
    url: url.trim(),
    secrets: toList(secrets),
    events: toList(events),
    enabled,
    revision: randomUUID(),
  }
}

/** Returns the string forms of an endpoint's id and tenant. */
function validateKey({ id, tenant } = {}) {
  const text = asText(id)
  if (!isShortText(text, MAX_ID_BYTES)) throw invalid('id', `a string of 1 to ${MAX_ID_BYTES} bytes without control characters`)
  return { id: text, tenant: validateTenant(tenant) }
}

function validateTenant(value) {
  const tenant = parseTenant(value)
  if (!tenant) throw invalid('tenant', TENANT_RULE)
  return tenant
}

function idTaken(id) {
  return new IdTaken(id, 'Cannot save endpoint: another tenant has an endpoint with this id. Use another id')
}

/** A string counts as one item. */
function toList(value) {
  return Array.isArray(value) ? [...value] : [value]
}

function isList(value, maxItems, isValid) {
  const items = toList(value)
  return items.length > 0 && items.length <= maxItems && items.every((item) => typeof item === 'string' && isValid(item))
}

function isUrl(url) {
  const hasOnlyHost = /^https?:\/\/[^/\\?#@]+([/?#]|$)/i.test(url)
  if (!hasOnlyHost || !isShortText(url, MAX_URL_BYTES) || /\p{White_Space}/u.test(url)) return false

  try {
    return Boolean(new URL(url))
  } catch {
    return false
  }
}

function isPattern(pattern) {
  if (!isShortText(pattern, MAX_PATTERN_BYTES) || /[\p{White_Space},]/u.test(pattern)) return false

  // A wildcard can stand for all three parts of `<namespace>.<name>.<event>`.
  return /^[^.]+\.[^.]+\.[^/]+$/.test(pattern.replaceAll('*', 'x.x.x'))
}

function invalid(field, rule) {
  return new TypeError(`Invalid endpoint: ${field} must be ${rule}`)
}

module.exports = { buildRecord, DEFAULT_NAME, Endpoint, idTaken, newSecret, validateKey, validateTenant }
