// The Node writer. See writers.rs for the protocol.

const { readFileSync } = require('node:fs')
const { createInterface } = require('node:readline')
const { setTimeout: sleep } = require('node:timers/promises')
const { MongoClient } = require('mongodb')
const { Outbox } = require('toa-outbox')

// V8 reads the time with `gettimeofday`, which the preloaded library does not shift.
const skew = Number(readFileSync(process.env.CLOCK_OFFSET_FILE).readBigInt64LE() / 1_000_000n)
const now = Date.now
Date.now = () => now() + skew

class Rollback extends Error {}

async function runJob(client, outbox, [job, key, events, pause, hold, end]) {
  await sleep(Number(pause))
  let outcome = 'committed'
  try {
    await client.withSession((session) => session.withTransaction(async () => {
      for (const name of events.split(',')) await outbox.emit(session, { name, payload: { job }, key })
      await sleep(Number(hold))
      if (end === 'rollback') throw new Rollback()
    }))
  } catch (error) {
    outcome = error instanceof Rollback ? 'rolled-back' : 'unknown'
    if (outcome === 'unknown') console.error(`job ${job} failed: ${error}`)
  }
  console.log(`reply ${job} ${outcome}`)
}

async function main() {
  const client = new MongoClient(process.env.MONGODB)
  const outbox = await Outbox.open(client.db(), `${process.env.NAMESPACE}_pots`, { ordered: true })
  console.log('reply ready')
  const jobs = []
  for await (const line of createInterface({ input: process.stdin })) {
    jobs.push(runJob(client, outbox, line.split(' ')))
  }
  await Promise.all(jobs)
  await client.close()
}

main()
