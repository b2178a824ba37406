import { boolean, index, integer, pgSequence, pgTable, text, uuid } from 'drizzle-orm/pg-core'

export const orders = pgTable('orders', {
  id: uuid().primaryKey().defaultRandom(),
  total_cents: integer().notNull(),
  status: text({ enum: ['placed', 'paid'] }).notNull().default('placed'),
  reminded: boolean().notNull().default(false),
})

export type Order = typeof orders.$inferSelect

/** Written by the consumer. */
export const invoices = pgTable(
  'invoices',
  {
    id: integer().primaryKey().generatedAlwaysAsIdentity(),
    order_id: uuid().notNull(),
    total_cents: integer().notNull(),
    paid: boolean().notNull().default(false),
  },
  (table) => [index().on(table.order_id)],
)

/** Belongs to the outbox. `tablesFilter` does not keep `drizzle-kit push` from dropping sequences. */
export const outboxIdSeq = pgSequence('outbox_id_seq')
