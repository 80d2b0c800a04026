"""A cluster for your tests, without Docker. It needs the extra `testing`, and the npm package `pgquorum`."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Self, cast

import psycopg
from psycopg.rows import dict_row

from ._error import PgquorumError
from ._sync.client import Client

__all__ = ["Cluster", "Node", "start_embedded_cluster"]

# A first start may download Postgres and Kafka, and a busy machine is slow.
START_SECONDS_MAX = 600


@dataclass(frozen=True)
class Node:
    """`url` reaches the node directly, also while its zone is cut off."""

    name: str
    zone: str
    url: str


class Cluster:
    """A running cluster. At the end of a `with` block, it is stopped.

    Attributes:
        url: The gateway's address for HTTP, and of the console. The gateway is in zone z1.
        grpc_address: The gateway's address for gRPC, as host:port.
        sql_url: The one address for SQL. The tables that you create there are replicated.
        kafka_brokers: Empty without Kafka.
    """

    def __init__(
        self, addresses: Mapping[str, Any], api_key: str, logs: Callable[[], str], stop: Callable[[], object]
    ) -> None:
        self.url: str = addresses["http"]
        self.grpc_address: str = addresses["grpc"]
        self.sql_url: str = addresses["sql"]
        self.nodes = [Node(node["name"], node["zone"], node["url"]) for node in addresses["nodes"]]
        self.kafka_brokers: list[str] = addresses.get("kafka", [])
        self.api_key = api_key
        self.client = Client(self.url, api_key=api_key)
        self._logs = logs
        self._stop = stop

    def node(self, name: str) -> Node:
        for node in self.nodes:
            if node.name == name:
                return node
        raise ValueError(f"{name} is not one of the nodes {', '.join(node.name for node in self.nodes)}")

    def query(self, node: str, sql: str, values: Sequence[Any] | None = None) -> list[dict[str, Any]]:
        """Runs a statement directly on a node, and returns its rows."""
        with psycopg.connect(self.node(node).url, autocommit=True, row_factory=dict_row) as session:
            cursor = session.execute(sql.encode(), values)
            # A text with several statements has several results.
            while cursor.nextset():
                pass
            return [] if cursor.description is None else cursor.fetchall()

    def set_round_trip(self, round_trip_ms: int, *zones: str) -> None:
        """Sets the round trip between two zones, between one zone and the others, or between all."""
        self.client.embedded.change_links(zones=list(zones), round_trip_ms=round_trip_ms)

    def cut(self, zone: str, other: str | None = None) -> None:
        """Cuts one zone off, or cuts the link between two. All data is dropped there, and nobody gets an error."""
        self.client.embedded.change_links(zones=[zone] if other is None else [zone, other], cut=True)

    def heal(self, *zones: str) -> None:
        """Heals the link between two zones, the links of one zone, or all links."""
        self.client.embedded.change_links(zones=list(zones), cut=False)

    def stop_node(self, node: str) -> None:
        """Stops the Postgres of a node. This is refused if the cluster would lose its majority."""
        self.client.embedded.stop(node)

    def start_node(self, node: str) -> None:
        if self.client.embedded.start(node)["state"] != "running":
            raise RuntimeError(f"node {node} does not start:\n{self.logs()}")

    def force_conflict(self, statements: Mapping[str, str]) -> None:
        """Runs one statement on each of the named nodes, and commits when all have run.

        So none sees the write of another, and writes of the same row conflict. Under the default strategy, the last
        statement wins.
        """
        if len(statements) < 2:
            raise ValueError("a conflict needs statements for two nodes")
        with ExitStack() as stack:
            sessions = [stack.enter_context(psycopg.connect(self.node(node).url)) for node in statements]
            for session, (node, sql) in zip(sessions, statements.items()):
                cursor = session.execute(sql.encode())
                while cursor.rowcount < 1:
                    if not cursor.nextset():
                        raise RuntimeError(f"the statement has changed no row on node {node}")
            for session in sessions:
                session.commit()

    def wait_until_agreed(self, *, timeout_ms: float = 120_000) -> None:
        """Waits until each node has applied all earlier writes of the others, and all replicated rows are equal.

        All nodes must run, and no link may be cut.
        """
        for node in self.client.embedded.nodes():
            if node["state"] == "stopped":
                raise RuntimeError(f"the nodes cannot agree while {node['name']} is stopped")
        for link in self.client.embedded.links():
            if link["cut"]:
                raise RuntimeError(f"the nodes cannot agree while {'-'.join(link['zones'])} is cut")
        end = time.monotonic() + timeout_ms / 1000
        while True:
            try:
                why = self._disagreement(lambda: max(1000, round((end - time.monotonic()) * 1000)))
            except PgquorumError as error:
                # A node that has just returned refuses connections, or is still being resynced.
                why = str(error)
            if why is None:
                return
            if time.monotonic() >= end:
                raise TimeoutError(f"the nodes do not agree after {timeout_ms} ms: {why}")
            time.sleep(0.2)

    def _disagreement(self, left_ms: Callable[[], int]) -> str | None:
        # The comparison alone would miss a table that the node on which it runs does not have yet.
        if waiting := self.client.embedded.catch_up()["behind"]:
            return "; ".join(waiting)
        job = self.client.jobs.wait(self.client.replication.verify(deep=True), wait_ms=left_ms())
        report = cast(dict[str, Any], job["result"])
        if report["unreachable"]:
            return f"not reached: {', '.join(report['unreachable'])}"
        if report["behind"]:
            return f"changes have not arrived: {', '.join(report['behind'])}"
        if report["differences"] > 0:
            # All changes have arrived, so more waiting would not help.
            count, first = report["differences"], report["listed"][0]
            raise RuntimeError(f"the nodes differ in {count} rows, such as {first['key']} of {first['collection']}")
        return f"{report['inFlight']} rows keep changing" if report["inFlight"] > 0 else None

    def logs(self) -> str:
        """The messages and warnings of the cluster's processes so far."""
        return self._logs()

    def stop(self) -> None:
        """Stops the cluster, and removes its data."""
        self.client.close()
        self._stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def launch_of(
    nodes: int, round_trip_ms: int, settings: Mapping[str, str] | None
) -> tuple[str, list[str], dict[str, str]]:
    """The API key, the arguments and the environment with which `pgquorum` runs such a cluster."""
    api_key = str(uuid.uuid4())
    env = {"PGQUORUM_ROUND_TRIP_MS": str(round_trip_ms), **(settings or {})}
    env["PGQUORUM_API_KEYS"] = ",".join(filter(None, [api_key, env.get("PGQUORUM_API_KEYS")]))
    return api_key, ["up", "--for-tests", "--nodes", str(nodes)], env


def addresses_in(output: str) -> dict[str, Any] | None:
    """Finds the addresses in the output of `pgquorum up --for-tests`. None while the cluster is not ready."""
    found = re.search(r'(\{"ready":true,.*\})\r?\n', output)
    return None if found is None else cast(dict[str, Any], json.loads(found[1]))


def start_embedded_cluster(
    *,
    nodes: int = 3,
    round_trip_ms: int = 0,
    kafka: bool = False,
    settings: Mapping[str, str] | None = None,
    program: str = "pgquorum",
) -> Cluster:
    """Starts a new cluster on free ports. It ends with this process at the latest.

    Args:
        nodes: From 3 to 12. The nodes n1, n2, … are put into the zones z1, z2 and z3 in turn.
        round_trip_ms: The round trip between any two zones, up to 500.
        kafka: Replicates through a real broker, as `npm start -- --kafka` does.
        settings: Further settings, such as `PGQUORUM_CONSISTENCY_LEVEL`.
        program: The command of the npm package, on the PATH or in `node_modules/.bin`, or a path to it.
    """
    found = shutil.which(program) or shutil.which(program, path="node_modules/.bin")
    if found is None:
        raise FileNotFoundError(
            f"{program} was not found: install the npm package, or give scripts/run.mjs of a checkout as `program`"
        )
    api_key, args, env = launch_of(nodes, round_trip_ms, settings)
    # Of the user's settings, only those that say where Postgres is. The others may name a real cluster.
    inherited = {name: value for name, value in os.environ.items() if not re.match("PGQUORUM_(?!PG_)", name)}
    process = subprocess.Popen(
        [os.path.abspath(found), *args, *(["--kafka"] if kafka else [])],
        cwd=tempfile.gettempdir(),
        env={**inherited, **env},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        encoding="utf-8",
        errors="replace",
    )
    stdin, stdout, stderr = process.stdin, process.stdout, process.stderr
    assert stdin and stdout and stderr
    lines: list[str] = []
    reader = threading.Thread(target=lambda: lines.extend(stderr), daemon=True)
    reader.start()

    def stop() -> None:
        stdin.close()
        process.wait()
        reader.join()
        stdout.close()
        stderr.close()

    timer = threading.Timer(START_SECONDS_MAX, stdin.close)
    timer.start()
    addresses = None
    try:
        addresses = next(filter(None, map(addresses_in, stdout)), None)
    finally:
        timer.cancel()
        if addresses is None:
            stop()
    if addresses is None:
        raise RuntimeError(f"the cluster has not started:\n{''.join(lines)}")
    return Cluster(addresses, api_key, lambda: "".join(lines), stop)
