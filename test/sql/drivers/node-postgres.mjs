/** node-postgres through the SQL port. ../drivers.test.ts explains the output. */
import pg from 'pg';

const print = (line) => process.stdout.write(`${line}\n`);
const insert = { name: 'insert', text: 'insert into docs (id) values ($1) returning id' };

const pool = new pg.Pool({ connectionString: process.argv[2], max: 3 });
pool.on('connect', (client) => client.on('notice', ({ message }) => print(`INFO:  ${message}`)));
await pool.query('call greet()');

await Promise.all([1, 2, 3, 4, 5, 6].map((number) => pool.query({ ...insert, values: [`pool ${number}`] })));
print('committed pool');

// Nested transactions, as ORMs run them. The write that was reported first is rolled back.
const session = await pool.connect();
await session.query('begin; savepoint nested');
await session.query({ ...insert, values: ['savepoint 1'] });
await session.query('rollback to nested');
await session.query({ ...insert, values: ['savepoint 2'] });
await session.query('commit');
print('committed savepoint');
session.release();
await pool.end();
