'use strict'

// Nest's RabbitMQ transport expects `{ pattern, data }` in the body, and passes a deserializer the
// parsed body and the message's properties.

const nestDeserializer = {
  deserialize(body, { appId, type } = {}) {
    // The result has no `id`, or Nest would treat the event as a request.
    if (appId && type) return { pattern: `${appId}.${type}`, data: body }

    // Nest's own clients may publish to the same queue.
    return body?.pattern === undefined ? { pattern: undefined, data: body } : body
  },
}

module.exports = { nestDeserializer }
