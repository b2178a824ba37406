'use strict'

// Serializes Mongoose documents as if their `select: false` fields, such as password hashes, had not
// been loaded. Removing those from the result instead would miss what a transform or an alias moves.

/** Also true for an object such as `order.address`, which shares the fields of its whole document. */
function isMongooseDocument(value) {
  return typeof value?.toBSON === 'function' && value.schema?.instanceOfSchema === true && !Array.isArray(value)
}

/** Returns true for the result of `{ ...document }`, which has every field, hidden or not. */
function isSpreadDocument(value) {
  return value.$__ !== undefined && '_doc' in value
}

/** Calls `work` while the hidden fields of `document`, and of the documents in it, are undefined. */
function withoutHidden(document, work) {
  const hidden = findHidden(document)
  for (const { owner, name } of hidden) owner[name] = undefined
  try {
    return work()
  } finally {
    for (const { owner, name, value } of hidden) owner[name] = value
  }
}

function findHidden(root) {
  const hidden = []
  const seen = new Set()
  // Looking up a path is slow, and the elements of an array repeat theirs. The results do not outlive
  // the call, because a schema can change.
  const rootPaths = new Map()

  // `path` is where `value` is found in its document.
  function visit(value, path) {
    if (typeof value !== 'object' || value === null || seen.has(value)) return
    seen.add(value)

    if (isMongooseDocument(value)) {
      visitDocument(value)
    } else if (Array.isArray(value) || value instanceof Map) {
      // A Mongoose array is a slow proxy that applies getters to the elements of `__array`.
      const items = path?.hasGetters ? value : (value.__array ?? value)
      for (const item of items.values()) visit(item, path)
    } else if (isPlain(value)) {
      visitFields(value, path)
    }
  }

  function visitDocument({ _doc: fields, schema, $$populatedVirtuals: virtuals }) {
    if (!rootPaths.has(schema)) rootPaths.set(schema, new SchemaPath(schema))

    visitFields(fields, rootPaths.get(schema))
    if (virtuals) visit(Object.values(virtuals))
  }

  function visitFields(owner, parent) {
    for (const name of Object.keys(owner)) {
      const value = owner[name]
      const path = parent?.child(name)
      if (path?.isHidden) hidden.push({ owner, name, value })
      else visit(value, path)
    }
  }

  visit(root)
  return hidden
}

/** A path in a schema, which looks up each of its children once. */
class SchemaPath {
  #schema
  #prefix
  #children

  constructor(schema, prefix = '', types = []) {
    this.#schema = schema
    this.#prefix = prefix
    this.isHidden = types.some((type) => type.selected === false)
    this.hasGetters = types.some((type) => type.getters?.length)
  }

  child(name) {
    this.#children ??= new Map()
    return this.#children.get(name) ?? this.#addChild(name)
  }

  #addChild(name) {
    const path = this.#prefix + name
    const child = new SchemaPath(this.#schema, `${path}.`, withElementTypes(this.#schema.path(path)))
    this.#children.set(name, child)
    return child
  }
}

/** Returns a schema type, and for an array the types of its elements. Mongoose 8 calls those `caster`. */
function withElementTypes(type) {
  return type ? [type, ...withElementTypes(type.embeddedSchemaType ?? type.caster)] : []
}

/** Returns true for an object that does not serialize itself. */
function isPlain(value) {
  return Object.prototype.toString.call(value) === '[object Object]' && !value._bsontype && typeof value.toJSON !== 'function'
}

/** Returns the result of the document's `toJSON`, in which bytes and UUIDs are not spelled out. */
function documentToJson(document) {
  return restoreBytes(document.toJSON({ flattenUUIDs: true }))
}

/** Mongoose makes `{ type: 'Buffer', data }` of a Buffer. */
function restoreBytes(json) {
  if (typeof json !== 'object' || json === null) return json
  if (Array.isArray(json)) return json.map(restoreBytes)
  if (!isPlain(json)) return json

  if (json.type === 'Buffer' && Array.isArray(json.data)) return Buffer.from(json.data)

  const result = { ...json }
  for (const name of Object.keys(result)) {
    if (typeof result[name] === 'object') result[name] = restoreBytes(result[name])
  }
  return result
}

/** Makes a document of `state` if it is a plain copy of the document `other`, so that it hides the same. */
function asDocumentLike(state, other) {
  if (!isMongooseDocument(other) || !isPlain(state)) return state

  const Model = other.constructor
  const fields = { _id: other._id, ...state }
  // A subdocument has no model.
  return typeof Model.hydrate === 'function' ? Model.hydrate(fields) : new Model(fields)
}

module.exports = { asDocumentLike, documentToJson, isMongooseDocument, isSpreadDocument, withoutHidden }
