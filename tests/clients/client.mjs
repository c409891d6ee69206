// An application on node-postgres. tests/src/applications/mod.rs describes its arguments and output.

import { setTimeout } from "node:timers/promises";
import { pool } from "./settings.mjs";

const [name, ...silences] = process.argv.slice(2);

async function transact(worker, number, silence) {
  const client = await pool.connect();
  try {
    await client.query("BEGIN");
    await client.query("INSERT INTO commits VALUES ($1, $2, $3)", [name, worker, number]);
    await client.query("SELECT pg_sleep($1)", [silence]);
    await client.query("COMMIT");
    client.release();
  } catch (error) {
    client.release(error);
    throw error;
  }
}

async function work(silence, worker) {
  for (let number = 0; ; number++) {
    try {
      await transact(worker, number, silence);
      console.log(`committed ${worker} ${number} ${Date.now()}`);
    } catch (error) {
      console.log(`failed ${worker} ${number} ${Date.now()} ${JSON.stringify(error.message)}`);
    }
    await setTimeout(100);
  }
}

await Promise.all(silences.map(work));
