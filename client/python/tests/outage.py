"""The page's services run through an outage of 30 s and a rolling restart. `.ci/long guide` runs this file."""

import time
from concurrent.futures import ThreadPoolExecutor

from conftest import busiest_leader, silence, wait_until
from test_guide import examples, python, shop  # noqa: F401

import ringkv


def test_services_outlast_an_outage_and_a_rolling_restart(cluster, examples, shop):  # noqa: F811
    start = "import asyncio, threading, ringkv.aio\nfrom page import follow, lead\n"
    start += f"url = {cluster.url!r}\n"
    (examples / "leader.py").write_text(
        start + "async def main(): await lead(await ringkv.aio.connect(url))\nasyncio.run(main())"
    )
    (examples / "follower.py").write_text(
        start + "kv = ringkv.connect(url)\ncache = {}\nthreading.Thread(target=follow, args=(kv, cache)).start()\n"
        "while not threading.Event().wait(0.1): print(cache, flush=True)"
    )
    kv = ringkv.connect(cluster.url, timeout=60)
    kv.put("config/level", "old")
    services = []
    output = examples / "caches"
    try:
        # Each import runs the whole page, whose blocks must not meet those of another process.
        with open(output, "w") as caches:
            services.append(python(examples, "follower.py", stdout=caches))
        wait_until(lambda: "old" in output.read_text())
        services.append(python(examples, "leader.py"))
        first_token = int(wait_until(lambda: kv.get("plan")))
        assert shop("POST", "/stock/tea?count=2") == (200, 2)

        with ThreadPoolExecutor() as pool, silence(cluster):
            refused = pool.submit(shop, "GET", "/stock")
            time.sleep(30)
            assert refused.result()[0] == 503
        for name in cluster.nodes:
            wait_until(lambda name=name: cluster.kvctl(f"node can-stop {name}", check=False).returncode == 0)
            cluster.nodes[name].terminate()
            cluster.nodes[name].wait()
            assert shop("GET", "/stock") == (200, {"tea": 2})
            cluster.start(name)
            busiest_leader(cluster)

        assert [service.poll() for service in services] == [None, None]
        kv.put("config/level", "new")
        kv.delete("plan")
        wait_until(lambda: "new" in output.read_text())
        assert int(wait_until(lambda: kv.get("plan"))) > first_token
        assert shop("POST", "/buy/tea?user=ada") == (200, 1)
    finally:
        for service in services:
            service.kill()
            service.wait()
