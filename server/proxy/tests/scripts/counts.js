// Runs rate-limiter-flexible on ioredis and node-redis with concurrent callers. Prints "ok" if all counts are exact.
// Each check repeats until the key "stop" exists. Usage: node counts.js PORT NODE_MODULES_PATH
const assert = require("assert");
const load = require("module").createRequire(`${process.argv[3]}/`);
const { RateLimiterRedis } = load("rate-limiter-flexible");
const url = `redis://127.0.0.1:${process.argv[2]}`;

async function repeat(name, connect, options) {
  const clients = await Promise.all([1, 2, 3, 4].map(connect));
  const limiters = clients.map((storeClient) => new RateLimiterRedis({ storeClient, points: 25, duration: 3600, ...options }));
  for (let round = 0; round === 0 || !(await clients[0].exists("stop")); round++) {
    const calls = Array.from({ length: 100 }, (_, at) => limiters[at % 4].consume(`${name}:${round}`));
    const results = await Promise.allSettled(calls);
    assert.equal(results.filter((result) => result.status === "fulfilled").length, 25);
    const counts = results.map((result) => (result.value ?? result.reason).consumedPoints).sort((a, b) => a - b);
    assert.deepEqual(counts, calls.map((_, at) => at + 1));
    await clients[0].incr(`rounds:${name}`);
  }
  await Promise.all(clients.map((client) => client.quit()));
}

Promise.all([
  repeat("ioredis", async () => new (load("ioredis"))(url), {}),
  repeat("node-redis", () => load("redis").createClient({ url }).connect(), { useRedisPackage: true }),
]).then(() => console.log("ok"), (error) => { console.error(error); process.exit(1); });
