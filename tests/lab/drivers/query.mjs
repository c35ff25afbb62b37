// Usage: node query.mjs DSN QUERY
import postgres from 'postgres'

const [dsn, query] = process.argv.slice(2)
const [row] = await postgres(dsn).unsafe(query)
console.log(Object.values(row)[0])
process.exit(0)
