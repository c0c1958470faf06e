// Smoke test of kvproxy in cluster mode with ioredis. Prints "ok" on success.
// Usage: node basics.js PORT IOREDIS_MODULE_PATH
const assert = require("assert");
const Redis = require(process.argv[3]);

async function basics() {
  const client = new Redis({ host: "127.0.0.1", port: Number(process.argv[2]), connectionName: "basics" });
  assert.equal(await client.ping(), "PONG");
  assert.equal(await client.set("js:a", "1"), "OK");
  assert.equal(await client.get("js:a"), "1");
  assert.equal(await client.mset({ "js:b": "2", "js:c": "3" }), "OK");
  assert.deepEqual(await client.mget("js:a", "js:none", "js:c"), ["1", null, "3"]);
  const replies = await client.pipeline().set("js:d", "4").get("js:d").strlen("js:d").exists("js:d").exec();
  assert.deepEqual(replies, [[null, "OK"], [null, "4"], [null, 1], [null, 1]]);
  assert.equal(await client.del("js:a", "js:b", "js:none"), 2);
  assert.equal(await client.unlink("js:c", "js:d"), 2);
  assert.deepEqual(await client.multi().incr("js:n").expire("js:n", 1000).exec(), [[null, 1], [null, 1]]);
  await assert.rejects(client.llen("js:a"), /not supported/);
  client.disconnect();
  console.log("ok");
}

basics().catch((error) => { console.error(error); process.exit(1); });
