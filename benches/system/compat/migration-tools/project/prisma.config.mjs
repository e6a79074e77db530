const url = process.env.DATABASE_URL
const NAME_OID = 19
const TEXT_OID = 25

// Unlike the driver of the native engine, the PostgreSQL adapter cannot read the catalog's type `name`, and splits a
// script at every semicolon.
function patch (connection) {
  const performIO = connection.performIO.bind(connection)
  connection.performIO = async query => {
    const result = await performIO(query)
    for (const field of result.fields ?? []) {
      if (field.dataTypeID === NAME_OID) field.dataTypeID = TEXT_OID
    }
    return result
  }
  connection.executeScript = async sql => { await performIO({ sql, args: [] }) }
  return connection
}

async function adapter () {
  if (url.startsWith('sqlite:')) {
    const { PrismaLibSQL } = await import('@prisma/adapter-libsql')
    return new PrismaLibSQL({ url: url.replace('sqlite:', 'file:') })
  }
  const { PrismaPg } = await import('@prisma/adapter-pg')
  const factory = new PrismaPg({ connectionString: url, allowExitOnIdle: true })
  const connect = factory.connect.bind(factory)
  factory.connect = async () => patch(await connect())
  return factory
}

export default { experimental: { adapter: true }, engine: 'js', schema: `${url.split(':')[0]}.prisma`, adapter }
