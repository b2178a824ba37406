// Creates a least-privilege role for toa-outbox. Run it as an administrator in the outbox database:
//
//   mongosh 'mongodb://admin@mongodb/tea?replicaSet=rs0&authSource=admin' --shell role.js
//
// Then, in that shell:
//
//   db.createUser({ user: 'toa-outbox', pwd: passwordPrompt(), roles: ['toaOutbox'] })
//
// On a sharded cluster, connect to mongos, and also let the user read shard keys:
//
//   db.grantRolesToUser('toa-outbox', [{ role: 'read', db: 'config' }])

// This role is for the sidecar, which needs no access to the key counters of an ordered outbox
// (`tea_pots_outbox_keys`). For the privileges of writers, see docs/stores/mongodb.md.

const outboxes = ['tea_pots_outbox'] // to add one later, use db.updateRole('toaOutbox', …)
const endpoints = [] // the `endpoints` of each sink that has them, such as 'webhook_endpoints'

// Needed to create collections and indexes and to change retention. Omit these if an administrator
// runs `toa-outbox init` instead, and set TOA_OUTBOX_AUTO_MIGRATE=0.
const migrate = ['createCollection', 'createIndex', 'dropIndex', 'collMod']

const privilege = (collection, actions) => ({ resource: { db: db.getName(), collection }, actions })

db.createRole({
  role: 'toaOutbox',
  roles: [],
  privileges: [
    // One database-level change stream covers all outboxes. It requires read access to the whole
    // database, including the entity collections.
    privilege('', ['find', 'changeStream', 'listCollections', 'listIndexes']),
    ...outboxes.map((name) => privilege(name, ['update', ...migrate])),
    // The outboxes that the sidecar itself writes for endpoints, and what it knows of failing ones.
    ...endpoints.flatMap((name) => [
      privilege(`${name}_toa_fanout`, ['insert', 'update', ...migrate]),
      privilege(`${name}_outbox`, ['insert', 'update', ...migrate]),
      privilege('outbox_endpoints', ['insert', 'update', 'remove']),
    ]),
    // Instance membership and the sink registry.
    privilege('outbox_members', ['insert', 'update']),
    privilege('outbox_sinks', ['insert', 'update', 'remove']),
    // Delivery statistics. Without these privileges the console's charts omit this sidecar.
    privilege('outbox_stats', ['insert', 'update', 'createIndex']),
    // The audit log. Without these privileges the console is read-only, and commands refuse to drop
    // events from the backlog. Other commands only warn.
    privilege('outbox_actions', ['insert', 'update', 'createIndex']),
  ],
})
