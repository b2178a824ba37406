'use strict'

// The tenant of an event or an endpoint.

const { formatKey, invalidArgument, isShortString } = require('./event')

const TENANT_RULE = `a string of 1 to 63 bytes without surrounding whitespace, control characters or any of / * , " '`

const HEADER = 'toa-tenant'
const MAX_TENANT_BYTES = 63

/** Returns the string form of a tenant, or undefined if it is invalid. */
function parseTenant(value) {
  const text = asText(value)
  const isValid = isShortText(text, MAX_TENANT_BYTES) && !/^\p{White_Space}|\p{White_Space}$|[/*,"']/u.test(text)
  return isValid ? text : undefined
}

/** Returns `headers` with the header for `tenant` added, if there is one. */
function withTenant(headers, tenant) {
  if (tenant == null) return headers

  const text = parseTenant(tenant)
  if (!text) throw invalidArgument(`tenant must be ${TENANT_RULE}`)

  const entries = Object.entries(headers)
  const isTenantHeader = ([name]) => name.toLowerCase() === HEADER
  if (entries.filter(isTenantHeader).some(([, value]) => value !== undefined && asText(value) !== text)) {
    throw invalidArgument(`tenant differs from the header ${HEADER}. Remove the header`)
  }

  return { ...Object.fromEntries(entries.filter((entry) => !isTenantHeader(entry))), [HEADER]: text }
}

/** Returns the value of the tenant's header in stored headers, or null if there is none. */
function tenantOf(stored) {
  return stored?.[HEADER] ?? null
}

/** Converts stored headers back to the fields `headers` and `tenant` of an event. */
function splitTenant(stored) {
  if (stored?.[HEADER] === undefined) return { headers: stored }

  const { [HEADER]: tenant, ...headers } = stored
  return Object.keys(headers).length ? { tenant, headers } : { tenant }
}

/** Returns the string form that a key would have, or undefined for a value of another type. */
function asText(value) {
  return value == null ? undefined : formatKey(value)
}

/** Returns true for 1 to `maxBytes` bytes of UTF-8 without control characters. */
function isShortText(value, maxBytes) {
  return isShortString(value, maxBytes) && !/[\p{Control}\p{Surrogate}]/u.test(value)
}

module.exports = { asText, isShortText, parseTenant, splitTenant, TENANT_RULE, tenantOf, withTenant }
