#!/usr/bin/env node
// A minimal mongosh substitute for running examples/deploy/role.js. Usage: mongosh.js URI FILE
//
// Calls to `db.createRole` are collected and then run as database commands.

const { readFileSync } = require('node:fs')
const { runInNewContext } = require('node:vm')
const { MongoClient } = require('mongodb')

async function main(uri, file) {
  const client = new MongoClient(uri)
  const database = client.db()
  const commands = []
  const db = {
    getName: () => database.databaseName,
    createRole: ({ role, ...fields }) => commands.push({ createRole: role, ...fields }),
  }
  runInNewContext(readFileSync(file, 'utf8'), { db }, { filename: file })
  for (const command of commands) await database.command(command)
  await client.close()
}

main(process.argv[2], process.argv[3])
