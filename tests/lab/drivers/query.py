"""Usage: query.py psycopg|asyncpg DSN QUERY"""

import asyncio
import sys

driver, dsn, query = sys.argv[1:]
if driver == "psycopg":
    import psycopg

    with psycopg.connect(dsn) as connection:
        print(connection.execute(query).fetchone()[0])
else:
    import asyncpg

    async def main():
        connection = await asyncpg.connect(dsn)
        print(await connection.fetchval(query))
        await connection.close()

    asyncio.run(main())
