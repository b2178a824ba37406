// Lets Prisma's WebAssembly schema engine migrate PostgreSQL, which needs no download of a native
// engine. @prisma/adapter-pg 6.19 cannot read the catalog's types, splits scripts at semicolons,
// and takes the main database for the shadow database if it has a connection string.
import { PrismaPg } from '@prisma/adapter-pg'
import { ColumnTypeEnum } from '@prisma/driver-adapter-utils'

// "char", name and name[], by OID.
const CATALOG_TYPES = { 18: ColumnTypeEnum.Character, 19: ColumnTypeEnum.Text, 1003: ColumnTypeEnum.TextArray }
const TEXT_OID = 25

async function connect(connectionString) {
  const adapter = await new PrismaPg({ connectionString, allowExitOnIdle: true }).connect()
  const { queryRaw } = adapter
  adapter.queryRaw = async (query) => {
    const { fields, rows } = await adapter.performIO(query)
    const known = fields.map((field) => (field.dataTypeID in CATALOG_TYPES ? { ...field, dataTypeID: TEXT_OID } : field))
    const result = await queryRaw.call({ performIO: async () => ({ fields: known, rows }) }, query)
    return { ...result, columnTypes: result.columnTypes.map((type, i) => CATALOG_TYPES[fields[i].dataTypeID] ?? type) }
  }
  adapter.executeScript = async (script) => void (await adapter.client.query(script))
  return adapter
}

export default async () => ({
  provider: 'postgres',
  adapterName: '@prisma/adapter-pg',
  connect: () => connect(process.env.DATABASE_URL),
  async connectToShadowDb() {
    const shadow = await connect(process.env.SHADOW_DATABASE_URL)
    await shadow.executeScript('DROP SCHEMA public CASCADE; CREATE SCHEMA public')
    return shadow
  },
})
