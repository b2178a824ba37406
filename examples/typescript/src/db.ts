import { drizzle } from 'drizzle-orm/node-postgres'
import { guard } from 'toa-outbox/sql'

// With `guard`, the outbox refuses a transaction object whose callback has ended.
export const db = guard(drizzle(process.env.TOA_OUTBOX_STORE!))

// The pool replaces an idle connection that fails. Without a listener, the process would exit.
db.$client.on('error', console.error)

export type Transaction = Parameters<Parameters<typeof db.transaction>[0]>[0]
