import { defineConfig } from 'drizzle-kit'

export default defineConfig({
  dialect: 'postgresql',
  schema: './src/schema.ts',
  dbCredentials: { url: process.env.TOA_OUTBOX_STORE! },
  // Without this, `drizzle-kit push` drops the outbox and the inbox.
  tablesFilter: ['!outbox', '!outbox_*', '!inbox'],
})
