"""Checks the Grafana dashboard and the alert rules against a Prometheus that scrapes a broker and a cluster.

Usage: monitoring.py CORRIERE DEPLOY_DIRECTORY REPLICATION_PORT PROMETHEUS_PORT
"""

import contextlib
import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import stomp

CORRIERE, DEPLOY, REPLICATION_PORT, PROMETHEUS_PORT = sys.argv[1:]
TIMEOUT_SECONDS = 120
# What Grafana substitutes if "All" is selected.
VARIABLES = {"$job": "(corriere|corriere-cluster)", "$instance": ".*", "$destination": ".*", "$__rate_interval": "1m"}
# These metrics need an old XA branch, a certificate or users to have a series, but they are always
# declared.
WITHOUT_SERIES = ["corriere_branch_in_doubt_seconds", "corriere_certificate_expiry_timestamp_seconds",
                  "corriere_cluster_member_certificate_expiry_timestamp_seconds", "corriere_quota_used", "corriere_quota_limit"]
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def start(command, **options):
    process = subprocess.Popen(command, cwd=directory, stdin=subprocess.DEVNULL, **options)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def start_broker(name, config, *options):
    """Returns the broker's URLs, once it accepts clients."""
    (directory / f"{name}.toml").write_text(
        f"[broker]\nname = '{name}'\nadmin = '127.0.0.1:0'\nlisten = ['tcp://127.0.0.1:0', 'stomp://127.0.0.1:0']\n"
        f"store = {{ store_limit = '1GiB', max_file_length = '1MiB' }}\n{config}"
    )
    command = [CORRIERE, "broker", "--json", "--config", f"{name}.toml", "--data", name, *options]
    return json.loads(start(command, stdout=subprocess.PIPE, env={"RUST_LOG": "warn"}).stdout.readline())


def create_activity(broker):
    """Creates a stalled queue, a durable subscription and a dead letter."""
    address = urllib.parse.urlsplit(broker["listen"][1])
    client = stomp.Connection12([(address.hostname, address.port)])
    client.connect(wait=True, headers={"client-id": "shop"})
    client.subscribe("/topic/prices", id="1", headers={"activemq.subscriptionName": "audit"})
    client.send("/queue/orders", "an order", headers={"persistent": "true"})
    client.send("/queue/DLQ.orders", "a failed order", headers={"persistent": "true"})


def api(path, parameters):
    url = f"http://127.0.0.1:{PROMETHEUS_PORT}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
    try:
        with HTTP.open(url, timeout=TIMEOUT_SECONDS) as response:
            return json.load(response)["data"]
    except urllib.error.HTTPError as error:
        # Prometheus answers 503 while it starts.
        assert error.code == 503, f"{parameters}: {error.read()}"
    except urllib.error.URLError:
        pass
    return None


def has_data(query):
    if query in WITHOUT_SERIES:
        return bool(api("metadata", {"metric": query}))
    for name, value in VARIABLES.items():
        query = query.replace(name, value)
    # This function is Grafana's, and stands for a call to another endpoint.
    if call := re.fullmatch(r"label_values\((.*), (\w+)\)", query):
        return bool(api(f"label/{call[2]}/values", {"match[]": call[1]}))
    data = api("query", {"query": query})
    return bool(data and data["result"]) and all(series["value"][1] != "NaN" for series in data["result"])


def queries():
    dashboard = json.loads(Path(DEPLOY, "dashboard.json").read_text())
    found = [variable["query"] for variable in dashboard["templating"]["list"] if variable["type"] == "query"]
    for panel in dashboard["panels"]:
        assert not panel.get("panels"), f"the collapsed row {panel['title']} would not be tested"
        if panel["type"] != "row":
            found += [target["expr"] for target in panel["targets"]]
    # A misspelled metric can hide behind `or`, and makes an alert silent.
    metrics = re.findall(r"corriere_[a-z_]+", " ".join(found) + Path(DEPLOY, "alerts.yml").read_text())
    return found + sorted(set(metrics))


with contextlib.ExitStack() as cleanup:
    directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
    cluster = start_broker("cluster", "", "--node", "a", "--member", f"a=127.0.0.1:{REPLICATION_PORT}")
    single = start_broker("single", f"bridges.cluster.url = '{cluster['listen'][0]}'")
    create_activity(single)

    jobs = [
        {"job_name": name, "static_configs": [{"targets": [broker["admin"].removeprefix("http://")]}]}
        for name, broker in [("corriere", single), ("corriere-cluster", cluster)]
    ]
    config = {"global": {"scrape_interval": "1s"}, "scrape_configs": jobs, "rule_files": [f"{DEPLOY}/alerts.yml"]}
    (directory / "prometheus.yml").write_text(json.dumps(config))
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", "--log.level=error"]
    start(["prometheus", *options, f"--web.listen-address=127.0.0.1:{PROMETHEUS_PORT}"])

    missing = queries()
    total, deadline = len(missing), time.monotonic() + TIMEOUT_SECONDS
    while missing := [query for query in missing if not has_data(query)]:
        assert time.monotonic() < deadline, "no data for:\n" + "\n".join(missing)
        time.sleep(0.5)
    print(f"{total} queries returned data")
