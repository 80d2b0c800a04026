"""Calls a gateway with the code that Python generates from the .proto files, and prints the results as JSON.

The collection docs has three dimensions.
"""

import json
import sys
from concurrent.futures import ThreadPoolExecutor

sys.path += ["libs/core/proto", "node_modules/grpc-health-check/proto"]
import grpc

messages, vector_services = grpc.protos_and_services("pgquorum/v1/vectors.proto")
replication_messages, replication_services = grpc.protos_and_services("pgquorum/v1/replication.proto")
health_messages, health_services = grpc.protos_and_services("health/v1/health.proto")
status = grpc.protos("status.proto")

channel = grpc.insecure_channel(sys.argv[1])
vectors = vector_services.VectorsStub(channel)
replication = replication_services.ReplicationStub(channel)
waits_s = 30


def upsert(key: str, collection: str = "docs"):
    item = {"id": key, "embedding": {"values": [1, 2, 3]}}
    return vectors.Upsert(messages.UpsertRequest(collection=collection, vectors=[item]), timeout=waits_s)


def failure(call) -> list[str]:
    try:
        call()
    except grpc.RpcError as error:
        details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
        sent = status.Status.FromString(details).details
        infos = [one.value for one in sent if one.type_url.endswith("/google.rpc.ErrorInfo")]
        return [error.code().name, *(status.ErrorInfo.FromString(one).reason for one in infos)]
    return []


def first_event() -> dict:
    """A stream tells what happens after it was opened, and nobody says when that is: so it happens until it is seen."""
    events = replication.Events(replication_messages.EventsRequest(types=["throttled"]), timeout=waits_s)
    with ThreadPoolExecutor() as threads:
        reported = threads.submit(next, events)
        limit = 10**9
        while not reported.done():
            limit += 1
            replication.SetThrottle(replication_messages.SetThrottleRequest(bytes_per_second=limit), timeout=waits_s)
    events.cancel()
    return {"type": reported.result().type, "happened": json.loads(reported.result().body_json)["happened"]}


def changed_key() -> list[str]:
    changes = replication.Changes(replication_messages.ChangesRequest(collection="docs"), timeout=waits_s)
    next(changes)  # where it begins
    upsert("followed")
    found = next(one.change for one in changes if one.change.key == ["followed"])
    changes.cancel()
    return [found.collection, *found.key]


check = health_messages.HealthCheckRequest(service="pgquorum.v1.Vectors")
serving = health_services.HealthStub(channel).Check(check, timeout=waits_s).status
print(
    json.dumps(
        {
            "health": health_messages.HealthCheckResponse.ServingStatus.Name(serving),
            "written": [one.id for one in upsert("generated").results],
            "refused": failure(lambda: upsert("a", collection="nothing")),
            "late": failure(lambda: list(replication.Events(replication_messages.EventsRequest(), timeout=0.5))),
            "event": first_event(),
            "change": changed_key(),
        }
    )
)
