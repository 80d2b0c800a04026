"""A cluster for your tests, in one container. Kafka gets a second one. It needs the extra `testcontainers`."""

import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

from testcontainers.core.container import DockerContainer
from testcontainers.core.network import Network

from .testing import START_SECONDS_MAX, Cluster, addresses_in, launch_of

__all__ = ["PgquorumContainer"]

# The container serves HTTP on this port, and gRPC, SQL and each node on the following ones.
FIRST_PORT = 7000
PORTS_BEFORE_NODES = 3


class PgquorumContainer:
    """`start`, or a `with` block, starts the cluster.

    Args:
        image: An image that is built from pgquorum's Dockerfile.
        nodes: From 3 to 12. The nodes n1, n2, … are put into the zones z1, z2 and z3 in turn.
        round_trip_ms: The round trip between any two zones, up to 500.
        kafka: Replicates through a broker in a container. A text names its image. Default image: apache/kafka:4.1.0.
        settings: Further settings, such as `PGQUORUM_CONSISTENCY_LEVEL`.

    Attributes:
        container: The container that `start` starts. Use it for labels, limits and the like.
    """

    def __init__(
        self,
        image: str,
        *,
        nodes: int = 3,
        round_trip_ms: int = 0,
        kafka: bool | str = False,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.container = DockerContainer(image, shm_size="1g")
        self._nodes = nodes
        self._kafka = "apache/kafka:4.1.0" if kafka is True else kafka
        self._launch = launch_of(nodes, round_trip_ms, settings)

    def start(self) -> Cluster:
        api_key, args, env = self._launch
        container = self.container
        with ExitStack() as stack:
            brokers = []
            if self._kafka:
                network = stack.enter_context(Network())
                brokers.append(_start_broker(self._kafka, network, stack))
                args = [*args, "--zone-brokers", "kafka:9102,kafka:9103"]
                container.with_network(network).with_env("PGQUORUM_KAFKA_BROKERS", "kafka:9092")
            container.with_command([*args, "--forward-from", str(FIRST_PORT)]).with_envs(**env)
            container.with_exposed_ports(*range(FIRST_PORT, FIRST_PORT + PORTS_BEFORE_NODES + self._nodes))
            stack.enter_context(container)
            _wait_for(container, '"ready":true')
            inside = addresses_in(_logs(container))
            assert inside is not None
            addresses = {**_from_outside(inside, container), "kafka": brokers}
            return Cluster(addresses, api_key, lambda: _logs(container), stack.pop_all().close)

    def __enter__(self) -> Cluster:
        self._cluster = self.start()
        return self._cluster

    def __exit__(self, *_: object) -> None:
        self._cluster.stop()


def _logs(container: DockerContainer) -> str:
    return b"".join(container.get_logs()).decode(errors="replace")


def _wait_for(container: DockerContainer, text: str) -> None:
    end = time.monotonic() + START_SECONDS_MAX
    while text not in _logs(container):
        container.reload()
        if container.status not in ("created", "running") or time.monotonic() > end:
            raise RuntimeError(f"the container of {container.image} has not started:\n{_logs(container)}")
        time.sleep(0.25)


def _from_outside(inside: Mapping[str, Any], container: DockerContainer) -> dict[str, Any]:
    def host(at: int) -> str:
        return f"{container.get_container_host_ip()}:{container.get_exposed_port(FIRST_PORT + at)}"

    def moved(url: str, at: int) -> str:
        parts = urlsplit(url)
        return parts._replace(netloc=f"{parts.netloc.rpartition('@')[0]}@{host(at)}").geturl()

    nodes = [{**node, "url": moved(node["url"], PORTS_BEFORE_NODES + at)} for at, node in enumerate(inside["nodes"])]
    return {"http": f"http://{host(0)}", "grpc": host(1), "sql": moved(inside["sql"], 2), "nodes": nodes}


def _start_broker(image: str, network: Network, stack: ExitStack) -> str:
    """Returns the broker's address for the test.

    A broker tells its clients where to connect, so it needs a listener for each kind of client: the test, zone z1, and
    the other two zones, which reach it through proxies in pgquorum's container.
    """
    # The broker must know its published port before it starts, so Docker cannot choose that.
    with socket.create_server(("", 0)) as probe:
        port = probe.getsockname()[1]
    broker = DockerContainer(image).with_network(network).with_network_aliases("kafka").with_bind_ports(9094, port)
    address = f"{broker.get_docker_client().host()}:{port}"
    names = ["PLAINTEXT", "CONTROLLER", "TEST", "Z2", "Z3"]
    broker.with_envs(
        CLUSTER_ID="cGdxdW9ydW0tdGVzdC1pZA",
        KAFKA_NODE_ID="1",
        KAFKA_PROCESS_ROLES="broker,controller",
        KAFKA_CONTROLLER_QUORUM_VOTERS="1@localhost:9093",
        KAFKA_CONTROLLER_LISTENER_NAMES="CONTROLLER",
        KAFKA_LISTENERS="PLAINTEXT://:9092,CONTROLLER://:9093,TEST://:9094,Z2://:9102,Z3://:9103",
        KAFKA_ADVERTISED_LISTENERS=f"PLAINTEXT://kafka:9092,TEST://{address},Z2://127.0.0.1:9102,Z3://127.0.0.1:9103",
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=",".join(f"{name}:PLAINTEXT" for name in names),
        KAFKA_LOG_DIRS="/var/lib/kafka/data",
        KAFKA_AUTO_CREATE_TOPICS_ENABLE="false",
        KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS="0",
        KAFKA_OFFSETS_TOPIC_NUM_PARTITIONS="4",
        KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR="1",
        KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR="1",
        KAFKA_TRANSACTION_STATE_LOG_MIN_ISR="1",
        KAFKA_HEAP_OPTS="-Xmx512m",
    )
    stack.enter_context(broker)
    _wait_for(broker, "Kafka Server started")
    return address
