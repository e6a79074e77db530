// Applies the pending scripts with Drizzle, as an application does at startup.
import { drizzle } from 'drizzle-orm/node-postgres'
import { migrate } from 'drizzle-orm/node-postgres/migrator'

const database = drizzle(process.env.DATABASE_URL)
await migrate(database, { migrationsFolder: 'migrations' })
await database.$client.end()
