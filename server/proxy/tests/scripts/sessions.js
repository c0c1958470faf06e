// Runs the session store connect-redis, on node-redis, against kvproxy in cluster mode. Prints "ok" on success.
// Usage: node sessions.js PORT NODE_MODULES_PATH
const assert = require("assert");
const load = require("module").createRequire(`${process.argv[3]}/`);
// The package exports its module only to `import`, which cannot search another folder.
const { RedisStore } = load("./connect-redis/dist/connect-redis.js");

async function sessions() {
  const client = await load("redis").createClient({ url: `redis://127.0.0.1:${process.argv[2]}` }).connect();
  const store = new RedisStore({ client, scanCount: 4 });
  const session = (user, seconds) => ({ user, cookie: { expires: new Date(Date.now() + seconds * 1000).toJSON() } });
  const ids = [..."abcdefghij"];
  await Promise.all(ids.map((id) => store.set(id, session(id, 1000))));
  assert.equal((await store.get("a")).user, "a");
  await store.touch("a", session("a", 9000));
  assert((await client.ttl("sess:a")) > 1000);
  assert.deepEqual((await store.ids()).sort(), ids);
  assert.deepEqual((await store.all()).map((found) => found.user).sort(), ids);
  await store.destroy("a");
  assert.equal(await store.get("a"), null);
  assert.equal(await store.length(), 9);
  await store.clear();
  assert.equal(await store.length(), 0);
  await client.quit();
  console.log("ok");
}

sessions().catch((error) => { console.error(error); process.exit(1); });
