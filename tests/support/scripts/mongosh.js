#!/usr/bin/env node
// A minimal mongosh substitute for role.js and the documentation. Usage: mongosh.js URI FILE
//
// Calls to `db.createRole` and `db.COLLECTION.deleteMany` are collected and then run as database commands.

const { readFileSync } = require('node:fs')
const { runInNewContext } = require('node:vm')
const { MongoClient, ObjectId } = require('mongodb')

async function main(uri, file) {
  const client = new MongoClient(uri)
  const database = client.db()
  const commands = []
  const methods = {
    getName: () => database.databaseName,
    createRole: ({ role, ...fields }) => commands.push({ createRole: role, ...fields }),
  }
  const collection = (name) => ({ deleteMany: (q) => commands.push({ delete: name, deletes: [{ q, limit: 0 }] }) })
  const db = new Proxy(methods, { get: (_, name) => methods[name] ?? collection(name) })
  runInNewContext(readFileSync(file, 'utf8'), { db, ObjectId: (hex) => new ObjectId(hex) }, { filename: file })
  for (const command of commands) await database.command(command)
  await client.close()
}

main(process.argv[2], process.argv[3])
