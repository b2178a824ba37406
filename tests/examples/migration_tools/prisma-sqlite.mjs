// Lets Prisma's WebAssembly schema engine migrate SQLite.
import { PrismaLibSQL } from '@prisma/adapter-libsql'

export default async () => new PrismaLibSQL({ url: process.env.DATABASE_URL })
